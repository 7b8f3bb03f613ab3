// Completes the cards that get no more updates: the run has ended while the page was closed, or its kernel has ended.

import { ICodeCellModel } from '@jupyterlab/cells';
import { NotebookPanel } from '@jupyterlab/notebook';
import { KernelMessage } from '@jupyterlab/services';
import { Poll } from '@lumino/polling';
import { ICardPlace, KEY, placeOf, replaceCard, SILENT_MS, withOutputLink } from './cards';
import { ICardState, RustRayServer } from './server';

const INTERVAL_MS = 2000;
const OUTDATED = 'This card is out of date. Its kernel no longer updates it, and no running cluster knows this run.';

interface ICardOutput {
  cell: ICodeCellModel;
  index: number;
  place: ICardPlace;
}

export async function completeSilentCards(panel: NotebookPanel, server: RustRayServer): Promise<void> {
  await panel.context.ready;
  if (panel.isDisposed) {
    return;
  }
  const opened = Date.now();
  const updated = new Map<string, number>();
  // The server is not asked about these cards again, until their kernel has updated them.
  const unknown = new Set<string>();
  panel.sessionContext.iopubMessage.connect((_, message) => {
    if (KernelMessage.isDisplayDataMsg(message) || KernelMessage.isUpdateDisplayDataMsg(message)) {
      const place = placeOf(message.content.metadata ?? {});
      if (place?.unfinished) {
        updated.set(place.card, Date.now());
        unknown.delete(place.card);
      } else if (place) {
        updated.delete(place.card);
      }
    }
  }, panel);
  const isSilent = (card: string) => Date.now() - (updated.get(card) ?? opened) > SILENT_MS;

  const complete = async (card: string): Promise<void> => {
    const isLive = updated.has(card) && !isSilent(card);
    if (isLive || unknown.has(card)) {
      return;
    }
    const state = await server.card(card);
    // The kernel may still continue the card: the notebook has just opened, or large variables are being sent.
    const mayBeSending = state.data === null && panel.sessionContext.session?.kernel?.status === 'busy';
    if (mayBeSending || (!state.has_ended && !isSilent(card))) {
      return;
    }
    if (state.data === null) {
      unknown.add(card);
    }
    // The outputs may have changed during the request.
    for (const output of unfinishedCards(panel).filter(({ place }) => place.card === card)) {
      show(panel, output, state);
    }
  };

  const poll = new Poll({
    factory: () => Promise.all(unfinishedCards(panel).map(({ place }) => complete(place.card))),
    frequency: { interval: INTERVAL_MS, backoff: true }
  });
  panel.disposed.connect(() => poll.dispose());
}

function unfinishedCards(panel: NotebookPanel): ICardOutput[] {
  const cards: ICardOutput[] = [];
  for (const cell of panel.model?.cells ?? []) {
    if (cell.type !== 'code') {
      continue;
    }
    const { outputs } = cell as ICodeCellModel;
    for (let index = 0; index < outputs.length; index++) {
      const place = placeOf(outputs.get(index).metadata);
      if (place?.unfinished) {
        cards.push({ cell: cell as ICodeCellModel, index, place });
      }
    }
  }
  return cards;
}

function show(panel: NotebookPanel, { cell, index, place }: ICardOutput, state: ICardState): void {
  let { data } = state;
  if (data === null) {
    if (place.outdated) {
      return;
    }
    const old = cell.outputs.get(index).data;
    data = {
      'text/plain': `${OUTDATED}\n${old['text/plain']}`,
      'text/html': `<div><b>${OUTDATED}</b></div><div style="opacity:0.5">${old['text/html']}</div>`
    };
  } else {
    data = withOutputLink(data, place);
  }
  const metadata = { [KEY]: { ...place, unfinished: !state.has_ended, outdated: state.data === null } };
  replaceCard(panel, cell, index, { data, metadata });
}
