// Shows a notification if a long run ends while its notebook is not in front.

import { JupyterFrontEnd } from '@jupyterlab/application';
import { Notification } from '@jupyterlab/apputils';
import { NotebookPanel } from '@jupyterlab/notebook';
import { KernelMessage } from '@jupyterlab/services';
import { placeOf } from './cards';

const LONG_MS = 60000;

/** Follow the cards of a notebook. They report the end of a run on every kind of cluster. */
export function notifyAboutEndedRuns(panel: NotebookPanel, shell: JupyterFrontEnd.IShell): void {
  const firstSeen = new Map<string, number>();
  panel.sessionContext.iopubMessage.connect((_, message) => {
    if (!KernelMessage.isDisplayDataMsg(message) && !KernelMessage.isUpdateDisplayDataMsg(message)) {
      return;
    }
    const place = placeOf(message.content.metadata ?? {});
    if (!place) {
      return;
    }
    const since = firstSeen.get(place.card) ?? Date.now();
    if (place.unfinished) {
      firstSeen.set(place.card, since);
      return;
    }
    firstSeen.delete(place.card);
    const isInFront = panel.isVisible && document.hasFocus();
    if (Date.now() - since > LONG_MS && !isInFront) {
      const [summary] = String(message.content.data['text/plain']).split('\n');
      Notification.emit(`A run of ${panel.title.label} has ended. ${summary}`, 'default', {
        autoClose: false, // the user may return hours later
        actions: [{ label: 'Show the notebook', callback: () => shell.activateById(panel.id) }]
      });
    }
  }, panel);
}
