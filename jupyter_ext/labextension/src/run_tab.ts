// The tab with the page of one run, and the actions behind the rows of runs.

import { JupyterFrontEnd } from '@jupyterlab/application';
import { Dialog, showDialog, showErrorMessage } from '@jupyterlab/apputils';
import { Widget } from '@lumino/widgets';
import { rustrayIcon } from './icon';
import { IRunActions } from './runs';
import { hasElements, IRun, nounOf, RustRayServer } from './server';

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
  }

  protected onAfterAttach(): void {
    void this.load();
  }

  protected onActivateRequest(): void {
    this.node.focus();
    void this.load();
  }

  protected onCloseRequest(): void {
    this.dispose();
  }

  // The frame gets the page as text, for the reason in `dashboard.ts`. After an error, the next activation tries again.
  private async load(): Promise<void> {
    if (this._hasPage) {
      return;
    }
    this._hasPage = true;
    try {
      const frame = document.createElement('iframe');
      frame.title = this.title.label;
      frame.sandbox.add('allow-scripts', 'allow-same-origin');
      frame.srcdoc = await this.server.runPage(this.cluster, this.run.id);
      this.node.replaceChildren(frame);
    } catch (error) {
      this._hasPage = false;
      this.node.textContent = (error as Error).message;
    }
  }

  private _hasPage = false;
}
