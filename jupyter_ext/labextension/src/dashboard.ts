// A panel of the dashboard in a tab of JupyterLab.
//
// The page is fetched and put into the frame as text. A frame with the page's URL would stay empty behind JupyterHub,
// which forbids framing (`frame-ancestors 'none'`). Framing is forbidden because all users' pages have the same origin and
// could read the frame. The request for the text needs the XSRF token, which other users' pages do not have.

import { IFrame, MainAreaWidget } from '@jupyterlab/apputils';
import { rustrayIcon } from './icon';
import { TABS } from './panels';
import { RustRayServer, Theme } from './server';

export interface IPage {
  panel: string;
  cluster: string;
}

// A hidden page stays loaded, so it keeps its tab and its zoom. It closes its connection itself: see `page.js`.
class Page extends IFrame {
  constructor(
    private server: RustRayServer,
    private page: IPage,
    private theme: Theme
  ) {
    super({ sandbox: ['allow-scripts', 'allow-same-origin'] });
    this._frame = this.node.querySelector('iframe')!;
    this._frame.title = title(page);
  }

  setTheme(theme: Theme): void {
    this.theme = theme;
    if (this.isVisible) {
      this.load();
    } else {
      this.unload();
    }
  }

  protected onAfterAttach(): void {
    if (this.isVisible) {
      this.load();
    }
  }

  protected onAfterShow(): void {
    this.load();
  }

  private async load(): Promise<void> {
    const theme = this.theme;
    if (theme === this._loaded) {
      return;
    }
    this._loaded = theme;
    this._frame.srcdoc = messagePage('Loading the dashboard …', theme);
    let text: string | null = null;
    let failure = '';
    try {
      text = await this.server.pageText(this.page.panel, this.page.cluster, theme);
    } catch (error) {
      failure = (error as Error).message;
    }
    if (theme === this._loaded) {
      this._frame.srcdoc = text ?? messagePage(failure, theme);
      this._loaded = text === null ? null : theme; // after an error, load the page again when the tab is next shown
    }
  }

  private unload(): void {
    this._loaded = null;
    this._frame.srcdoc = '';
  }

  private _frame: HTMLIFrameElement;
  private _loaded: Theme | null = null;
}

/** Return the HTML of a page with one line of text. */
function messagePage(text: string, theme: Theme): string {
  const line = document.createElement('p');
  line.textContent = text;
  return `<!DOCTYPE html><style>:root { color-scheme: ${theme}; }</style>${line.outerHTML}`;
}

export class DashboardTab extends MainAreaWidget<Page> {
  constructor(
    server: RustRayServer,
    readonly page: IPage,
    theme: Theme
  ) {
    super({ content: new Page(server, page, theme) });
    this.id = tabId(page);
    this.title.label = title(page);
    this.title.caption = `RustRay: ${title(page)}`;
    this.title.icon = rustrayIcon;
    this.title.closable = true;
    this.toolbar.hide();
  }
}

export function tabId(page: IPage): string {
  return `rustray-dashboard-${page.cluster}-${page.panel}`;
}

function title({ panel, cluster }: IPage): string {
  return `${TABS.find(([name]) => name === panel)?.[1] ?? panel} · ${cluster}`;
}
