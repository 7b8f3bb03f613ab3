// Lets the progress cards of cells and maps continue after a reload of the page.
//
// JupyterLab only updates the outputs of cells that this page has started. So each update of a card names the card and
// its cell in the metadata (`MapCard` in `rustray/_maps/driver/card.py`).

import { CodeCell, ICellModel, ICodeCellModel, isCodeCellModel } from '@jupyterlab/cells';
import { NotebookPanel } from '@jupyterlab/notebook';
import { KernelMessage } from '@jupyterlab/services';
import { PartialJSONObject } from '@lumino/coreutils';
import { changeInPlace, showSharedOutputs } from './shared_outputs';

export const KEY = 'rustray';
/** A kernel updates an unfinished card at least every five seconds. A busy kernel may be late. */
export const SILENT_MS = 15000;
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

/** Give the card at this index new data and metadata. */
export function replaceCard(panel: NotebookPanel, cell: ICodeCellModel, index: number, card: PartialJSONObject): void {
  if (panel.model?.collaborative) {
    changeInPlace(cell, index, card);
  } else {
    cell.outputs.set(index, { output_type: 'display_data', ...card });
  }
}

/** Return the id of the card for each output, or undefined if the output is no card. */
function cardsOf({ outputs }: ICodeCellModel): (string | undefined)[] {
  return Array.from({ length: outputs.length }, (_, index) => placeOf(outputs.get(index).metadata)?.card);
}

/**
 * In a shared notebook, keep the outputs of cells with cards in order.
 *
 * Return a map that has, for the id of each such cell, when the page that runs the cell has last changed its outputs.
 */
function followOtherPages(panel: NotebookPanel): Map<string, number> {
  const changed = new Map<string, number>();
  let isShowing = false;
  const follow = (model: ICodeCellModel) =>
    model.sharedModel.changed.connect((_, change) => {
      if (isShowing || !cardsOf(model).some(Boolean) || !cellOfOtherPage(panel, model.id)) {
        return;
      }
      // `changeInPlace` does not change the list, so its event lacks this field.
      if (change.outputsChange) {
        changed.set(model.id, Date.now());
      }
      isShowing = true; // `showSharedOutputs` causes an event too
      try {
        showSharedOutputs(model);
      } finally {
        isShowing = false;
      }
    }, panel);
  const followAll = (cells: Iterable<ICellModel>) => Array.from(cells).filter(isCodeCellModel).forEach(follow);
  if (panel.model?.collaborative) {
    followAll(panel.model.cells);
    panel.model.cells.changed.connect((_, { newValues }) => followAll(newValues), panel);
  }
  return changed;
}

/** Return the code cell with this id, unless this page has started it. Such a cell updates its card itself. */
function cellOfOtherPage(panel: NotebookPanel, id: string): ICodeCellModel | undefined {
  const cell = panel.content.widgets.find(widget => widget.model.id === id);
  return cell instanceof CodeCell && !cell.outputArea.future ? cell.model : undefined;
}

/** Show the updates of cards whose cells an earlier page has started. */
export function continueCards(panel: NotebookPanel): void {
  const changedElsewhere = followOtherPages(panel);
  panel.sessionContext.iopubMessage.connect((_, message) => {
    if (!KernelMessage.isUpdateDisplayDataMsg(message)) {
      return;
    }
    const { data, metadata } = message.content;
    const place = placeOf(metadata ?? {});
    const cell = place && cellOfOtherPage(panel, place.cell);
    if (!place || !cell) {
      return;
    }
    const isItsPageOpen = Date.now() - (changedElsewhere.get(place.cell) ?? 0) < SILENT_MS;
    if (isItsPageOpen) {
      return;
    }
    const card = { data: withOutputLink(data, place), metadata };
    const index = cardsOf(cell).indexOf(place.card);
    if (index >= 0) {
      replaceCard(panel, cell, index, card);
    } else if (!panel.model?.collaborative) {
      // The notebook was saved without this card. Outputs from its file must not become trusted.
      if (cell.outputs.length === 0) {
        cell.trusted = true;
      }
      cell.outputs.add({ output_type: 'display_data', ...card });
    }
  }, panel);
}
