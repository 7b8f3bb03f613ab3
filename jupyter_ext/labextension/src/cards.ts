// Lets the progress cards of cells and maps continue after a reload of the page.
//
// JupyterLab only updates the outputs of cells that this page has started. So each update of a card names the card and
// its cell in the metadata (`MapCard` in `rustray/_runtime/maps/driver/card.py`).

import { CodeCell } from '@jupyterlab/cells';
import { NotebookPanel } from '@jupyterlab/notebook';
import { KernelMessage } from '@jupyterlab/services';

export const KEY = 'rustray';
const RUN_LINK = '#rustray-run-';

export interface ICardPlace {
  card: string;
  cell: string;
  unfinished: boolean;
  /** Whether the card already has a note that its state is unknown. */
  outdated?: boolean;
}

export function placeOf(metadata: { readonly [key: string]: unknown }): ICardPlace | undefined {
  return metadata[KEY] as ICardPlace | undefined;
}

/** Jupyter drops what a cell prints while its page is closed. The run has the end of that output. */
export function withOutputLink<T extends { [type: string]: unknown }>(data: T, place: ICardPlace): T {
  const link = `<a href="${RUN_LINK}${encodeURIComponent(place.card)}">Show the output that this page has missed</a>`;
  return { ...data, 'text/html': `${data['text/html']}<div><small>${link}</small></div>` };
}

/** Call `open` with the id of a run when the user clicks the link of its card. */
export function handleOutputLinks(panel: NotebookPanel, open: (id: string) => void): void {
  const onClick = (event: MouseEvent) => {
    const hash = (event.target as Element).closest('a')?.hash;
    if (hash?.startsWith(RUN_LINK)) {
      event.preventDefault();
      event.stopPropagation();
      open(hash.slice(RUN_LINK.length));
    }
  };
  panel.node.addEventListener('click', onClick, { capture: true });
}

/** Show the updates of cards whose cells an earlier page has started. */
export function continueCards(panel: NotebookPanel): void {
  panel.sessionContext.iopubMessage.connect((_, message) => {
    if (!KernelMessage.isUpdateDisplayDataMsg(message)) {
      return;
    }
    const { data, metadata } = message.content;
    const place = placeOf(metadata ?? {});
    if (!place) {
      return;
    }
    const cell = panel.content.widgets.find(widget => widget.model.id === place.cell);
    // A cell that this page has started updates its card itself.
    if (!(cell instanceof CodeCell) || cell.outputArea.future) {
      return;
    }
    const { outputs } = cell.model;
    const output = { output_type: 'display_data', data: withOutputLink(data, place), metadata };
    for (let index = 0; index < outputs.length; index++) {
      if (placeOf(outputs.get(index).metadata)?.card === place.card) {
        outputs.set(index, output);
        return;
      }
    }
    // The notebook was saved without this card. Outputs from its file must not become trusted.
    if (outputs.length === 0) {
      cell.model.trusted = true;
    }
    outputs.add(output);
  }, panel);
}
