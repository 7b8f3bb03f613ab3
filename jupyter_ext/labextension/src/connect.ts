// Connects a notebook to a cluster by running a cell in it.

import { Notification } from '@jupyterlab/apputils';
import { NotebookActions, NotebookPanel } from '@jupyterlab/notebook';
import { Kernel } from '@jupyterlab/services';
import { connectingCode, connects } from './connecting_code';

const KERNEL_BUSY = 'The kernel is busy. The notebook connects after the running cell finishes.';
const NOTIFICATION_MS = 10_000;

/**
 * Connect a notebook. An existing cell that only connects is changed and reused. Otherwise a new cell is inserted above
 * the first code cell, so that the notebook also runs from the top. If the notebook is already connected, a notification
 * shows the cluster and the notebook stays as it is.
 */
export async function connect(panel: NotebookPanel, cluster: string): Promise<void> {
  await panel.context.ready;
  await panel.sessionContext.ready;
  const kernel = panel.sessionContext.session?.kernel;
  const connection = kernel ? await currentConnection(kernel, cluster) : '';
  if (connection) {
    Notification.info(connection, { autoClose: NOTIFICATION_MS });
    return;
  }
  const notebook = panel.content;
  const model = notebook.model!;
  const cells = [...model.cells].map(cell => (cell.type === 'code' ? cell.sharedModel.getSource() : null));
  let index = cells.findIndex(source => source !== null && connects(source));
  if (index < 0) {
    const first = cells.findIndex(source => source !== null);
    index = first < 0 ? cells.length : first;
    model.sharedModel.insertCell(index, { cell_type: 'code', source: connectingCode(cluster), metadata: {} });
  } else {
    const source = connectingCode(cluster, cells[index]!);
    if (source !== cells[index]) {
      model.cells.get(index).sharedModel.setSource(source);
    }
  }
  const cell = notebook.widgets[index];
  notebook.deselectAll();
  notebook.activeCellIndex = index;
  void notebook.scrollToCell(cell);
  await NotebookActions.runCells(notebook, [cell], panel.sessionContext);
}

// Returns a message that names the kernel's cluster, or "" if there is none. Waits until the kernel is idle.
async function currentConnection(kernel: Kernel.IKernelConnection, cluster: string): Promise<string> {
  const busy = kernel.status === 'busy' ? Notification.info(KERNEL_BUSY, { autoClose: false }) : null;
  const module = "__import__('rustray._magics.extension', fromlist=['*'])";
  const connection = `${module}.prepare_connection(get_ipython(), ${JSON.stringify(cluster)})`;
  try {
    const { content } = await kernel.requestExecute({
      code: '',
      silent: true,
      store_history: false,
      stop_on_error: false,
      user_expressions: { connection }
    }).done;
    // If RustRay is not installed in the kernel, there is no value, and the next cell shows the error.
    const value = content.status === 'ok' ? (content.user_expressions?.connection as IValue | undefined) : undefined;
    return value?.data?.['text/plain'] ?? '';
  } finally {
    if (busy) {
      Notification.dismiss(busy);
    }
  }
}

interface IValue {
  data?: { 'text/plain'?: string };
}
