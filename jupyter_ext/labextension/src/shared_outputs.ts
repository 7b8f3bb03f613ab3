// Changes outputs safely in a notebook that several pages share, as with jupyter-collaboration.
//
// All pages get the kernel's messages, and the outputs of a cell are a list in the shared document. JupyterLab replaces
// an output by deleting it and inserting another one. That goes wrong in two ways:
//
// - If two pages replace the same output, the list keeps both new outputs. Later replacements then delete prints.
// - The other pages append the inserted output, whatever its place. So a card swaps places with the prints below it, and
//   its next update deletes them from those pages.

import { ICodeCellModel } from '@jupyterlab/cells';
import { JSONExt, PartialJSONObject } from '@lumino/coreutils';
import { Signal } from '@lumino/signaling';

interface ISharedOutput {
  set?(key: string, value: unknown): void;
}

/**
 * Change the fields of an output, and leave the list alone. If several pages do this at once, one of them wins.
 *
 * An older JupyterLab shares each output as one value. It has no safe way, so the output then stays as it is.
 */
export function changeInPlace(cell: ICodeCellModel, index: number, fields: PartialJSONObject): void {
  const { youtputs } = cell.sharedModel as unknown as { youtputs?: { get(index: number): ISharedOutput | undefined } };
  cell.sharedModel.transact(() => {
    for (const [key, value] of Object.entries(fields)) {
      youtputs?.get(index)?.set?.(key, value);
    }
  }, false);
}

/** Make this page show the outputs that the shared document has. */
export function showSharedOutputs(cell: ICodeCellModel): void {
  const shown = cell.outputs.toJSON();
  const shared = cell.sharedModel.getOutputs();
  let same = 0;
  while (same < shown.length && same < shared.length && JSONExt.deepEqual(shown[same], shared[same])) {
    same++;
  }
  if (same === shown.length && same === shared.length) {
    return;
  }
  // JupyterLab would join a new print with the one that it has just removed. So begin with another kind of output.
  while (same > 0 && shared[same]?.output_type === 'stream') {
    same--;
  }
  // JupyterLab would copy a change of `cell.outputs` to the document. It does not copy what the document reports.
  const outputsChange = [{ retain: same }, { delete: shown.length - same }, { insert: shared.slice(same) }];
  (cell.sharedModel.changed as Signal<unknown, unknown>).emit({ outputsChange });
}
