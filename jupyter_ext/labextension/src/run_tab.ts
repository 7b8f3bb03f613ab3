// The errors and the output of one run, and the actions behind the rows of runs.

import { JupyterFrontEnd } from '@jupyterlab/application';
import { Dialog, showDialog, showErrorMessage } from '@jupyterlab/apputils';
import { Poll } from '@lumino/polling';
import { Widget } from '@lumino/widgets';
import { rustrayIcon } from './icon';
import { IRunActions } from './runs';
import { hasElements, IRun, nounOf, RustRayServer } from './server';

const INTERVAL_MS = 2000;

const CONSEQUENCES = {
  cell: 'This interrupts its code.',
  map: 'This interrupts its running code. The finished results stay.',
  workspace: 'This ends its processes and drops its variables.',
  actor: 'This ends its process and drops its state.'
};

/** Without `hasTabs`, as in Notebook 7, a run opens in a dialog. */
export function runActions(shell: JupyterFrontEnd.IShell, server: RustRayServer, hasTabs: boolean): IRunActions {
  return {
    openRun: (cluster, run) => {
      if (!hasTabs) {
        const body = new RunTab(server, cluster, run);
        void showDialog({ body, buttons: [Dialog.okButton()] });
        return;
      }
      if (!Array.from(shell.widgets('main')).some(widget => widget.id === tabId(run))) {
        shell.add(new RunTab(server, cluster, run), 'main');
      }
      shell.activateById(tabId(run));
    },
    stopRun: async (cluster, run) => {
      const label = hasElements(run) ? 'Stop' : 'Close';
      const { button } = await showDialog({
        title: `${label} the ${nounOf(run)} ${run.name} of ${run.notebook}?`,
        body: consequence(run),
        buttons: [Dialog.cancelButton(), Dialog.warnButton({ label })]
      });
      if (button.accept) {
        await server.stopRun(cluster, run.id).catch(error => showErrorMessage(`Cannot stop ${run.name}`, error));
      }
    }
  };
}

function consequence(run: IRun): string {
  if (run.workspace) {
    return `${CONSEQUENCES.cell} A second stop kills the workspace ${run.workspace}, and drops its variables.`;
  }
  return CONSEQUENCES[run.kind];
}

function tabId(run: IRun): string {
  return `rustray-run-${run.id}`;
}

class RunTab extends Widget {
  constructor(
    private server: RustRayServer,
    private cluster: string,
    private run: IRun
  ) {
    super();
    this.id = tabId(run);
    this.addClass('rr-RunTab');
    this.title.label = `${run.name} · ${run.notebook}`;
    this.title.icon = rustrayIcon;
    this.title.closable = true;
    this.node.tabIndex = -1;
    this._problem.className = 'rr-Card-remark';
    this._problem.hidden = true;
    this.node.append(this._problem, this._heading, this._body);
  }

  dispose(): void {
    this._poll.dispose();
    super.dispose();
  }

  protected onAfterAttach(): void {
    void this._poll.start();
  }

  protected onActivateRequest(): void {
    this.node.focus();
    void this._poll.refresh();
  }

  protected onCloseRequest(): void {
    this.dispose();
  }

  private async load(): Promise<void> {
    try {
      // The server has escaped all text of the user.
      const { title_html, body_html } = await this.server.run(this.cluster, this.run.id);
      this._heading.innerHTML = title_html;
      this.showBody(body_html);
      this._problem.hidden = true;
    } catch (error) {
      this._problem.textContent = (error as Error).message;
      this._problem.hidden = false;
      throw error; // the poll slows down
    }
  }

  // New output must not close what the user reads, or remove a selection that the user wants to copy.
  private showBody(html: string): void {
    const selection = window.getSelection();
    const isSelecting = selection && !selection.isCollapsed && this._body.contains(selection.anchorNode);
    if (html === this._html || isSelecting) {
      return;
    }
    const sections = () => Array.from(this._body.querySelectorAll('details'));
    const title = (section: HTMLElement) => section.firstElementChild?.textContent;
    const wasOpen = new Map(sections().map(section => [title(section), section.open]));
    this._body.innerHTML = this._html = html;
    for (const section of sections()) {
      section.open = wasOpen.get(title(section)) ?? section.open;
    }
  }

  private _problem = document.createElement('p');
  private _heading = document.createElement('div');
  private _body = document.createElement('div');
  private _html = '';
  private _poll = new Poll({
    auto: false,
    factory: () => this.load(),
    frequency: { interval: INTERVAL_MS, backoff: true },
    standby: () => !this.isVisible || document.hidden
  });
}
