// The commands behind the sidebar's buttons, the command palette and keyboard shortcuts. If an argument is missing and
// there is a choice, the user is asked.

import { JupyterFrontEnd } from '@jupyterlab/application';
import { Dialog, InputDialog, showDialog, WidgetTracker } from '@jupyterlab/apputils';
import { INotebookTracker } from '@jupyterlab/notebook';
import { ReadonlyPartialJSONObject } from '@lumino/coreutils';
import { Widget } from '@lumino/widgets';
import { connect } from './connect';
import { DashboardTab, tabId } from './dashboard';
import { TABS } from './panels';
import { ICluster, isOverSsh, RustRayServer, Theme } from './server';
import { Sidebar } from './sidebar';
import { askForLaunch, askForOptions, askForServer } from './start_dialog';

export namespace CommandIDs {
  export const show = 'rustray:show';
  export const start = 'rustray:start';
  export const stop = 'rustray:stop';
  export const repair = 'rustray:repair';
  export const scale = 'rustray:scale';
  export const launch = 'rustray:launch';
  export const connect = 'rustray:connect';
  export const ssh = 'rustray:ssh';
  export const dashboard = 'rustray:dashboard';
}

interface IParts {
  app: JupyterFrontEnd;
  server: RustRayServer;
  sidebar: Sidebar;
  notebooks: INotebookTracker;
  /** Null if the application has no tabs, as in Notebook 7. Panels then open in a new page of the browser. */
  tabs: WidgetTracker<DashboardTab> | null;
  theme: () => Theme;
}

export function addCommands({ app, server, sidebar, notebooks, tabs, theme }: IParts): void {
  const { commands, shell } = app;
  const { clusters } = sidebar;
  const show = () => shell.activateById(sidebar.id);

  // Returns the cluster from the argument, the only cluster, or the one that the user selects.
  const select = async (args: ReadonlyPartialJSONObject, title: string): Promise<ICluster | null> => {
    try {
      await clusters.refresh();
    } catch {
      show(); // the sidebar has the error message
      return null;
    }
    const rows = clusters.rows ?? [];
    if (typeof args.name === 'string') {
      return rows.find(row => row.name === args.name) ?? null;
    }
    if (rows.length === 0) {
      show();
      clusters.report('No cluster is running. Start one first.');
    }
    return rows.length < 2 ? rows[0] ?? null : await choice(title, rows.map(row => [row, row.name]));
  };

  commands.addCommand(CommandIDs.show, { label: 'Show Clusters', execute: show });

  commands.addCommand(CommandIDs.start, {
    label: 'Start Cluster…',
    execute: async () => {
      show();
      const options = await askForOptions((clusters.rows ?? []).map(row => row.name));
      return options !== null && (await clusters.start(options));
    }
  });

  commands.addCommand(CommandIDs.stop, {
    label: 'Stop Cluster…',
    execute: async args => {
      const cluster = await select(args, 'Stop a cluster');
      const body = 'This ends its tasks and actors and deletes its objects.';
      const isConfirmed = cluster !== null && (await confirmed(`Stop cluster ${cluster.name}?`, body, 'Stop'));
      return isConfirmed && (await clusters.stop(cluster.name));
    }
  });

  commands.addCommand(CommandIDs.repair, {
    label: 'Restart Dead Heads and Nodes…',
    execute: async args => {
      const cluster = await select(args, 'Repair a cluster');
      return cluster !== null && (await clusters.repair(cluster.name));
    }
  });

  // Asks the user if a removed node would end actors.
  const mayScale = async ({ name, nodes: present }: ICluster, nodes: number): Promise<boolean> => {
    if (nodes >= present || nodes < 1) {
      return true; // the server explains why it keeps the last node
    }
    const body = await server.endedByScaling(name, nodes).then(
      ended => (ended.length ? `This ends ${ended.join(', ')}. ${ended.length > 1 ? 'Their' : 'Its'} state is lost.` : ''),
      () => 'The cluster does not answer, so this may end actors. Their state would be lost.'
    );
    const count = present - nodes > 1 ? `${present - nodes} nodes` : 'a node';
    return !body || (await confirmed(`Remove ${count} from ${name}?`, body, 'Remove'));
  };

  commands.addCommand(CommandIDs.scale, {
    label: 'Scale Cluster…',
    execute: async args => {
      const cluster = await select(args, 'Scale a cluster');
      if (cluster === null) {
        return false;
      }
      const nodes = typeof args.nodes === 'number' ? args.nodes : await askForNodes(cluster);
      return nodes !== null && (await mayScale(cluster, nodes)) && (await clusters.scale(cluster.name, { nodes }));
    }
  });

  commands.addCommand(CommandIDs.launch, {
    label: 'Start Nodes on Other Machines…',
    execute: async args => {
      const cluster = await select(args, 'Start nodes of');
      const options = cluster && (await askForLaunch(cluster.name));
      return cluster !== null && options !== null && (await clusters.scale(cluster.name, options));
    }
  });

  // A double click must not run the cell twice.
  const connecting = new Set<string>();
  const connectNotebook = async (ask: () => Promise<string | null>): Promise<void> => {
    const panel = notebooks.currentWidget;
    if (panel === null) {
      show();
      clusters.report('No notebook is open. Open a notebook and try again.');
      return;
    }
    clusters.report('');
    const cluster = await ask();
    if (cluster !== null && !connecting.has(panel.id)) {
      shell.activateById(panel.id);
      connecting.add(panel.id);
      await connect(panel, cluster).finally(() => connecting.delete(panel.id));
    }
  };

  commands.addCommand(CommandIDs.connect, {
    label: 'Connect Notebook to Cluster',
    execute: args =>
      connectNotebook(async () => {
        const cluster = await select(args, 'Connect notebook to');
        return cluster && (isOverSsh(cluster) ? cluster.address : cluster.name);
      })
  });

  commands.addCommand(CommandIDs.ssh, {
    label: 'Connect Notebook to Server over SSH…',
    execute: () => connectNotebook(askForServer)
  });

  commands.addCommand(CommandIDs.dashboard, {
    label: 'Open Dashboard Panel…',
    execute: async args => {
      const name = typeof args.name === 'string' ? args.name : (await select(args, 'Dashboard of'))?.name;
      const panel =
        name && (typeof args.panel === 'string' ? args.panel : await choice('Open panel', [...TABS]));
      if (!name || !panel) {
        return;
      }
      if (tabs === null) {
        window.open(server.page(panel, name, theme()), '_blank', 'noopener');
        return;
      }
      const page = { panel, cluster: name };
      let tab = tabs.find(open => open.id === tabId(page));
      if (!tab) {
        tab = new DashboardTab(server, page, theme());
        // The overview needs the whole width.
        shell.add(tab, 'main', panel === 'overview' ? {} : place(tabs.currentWidget, notebooks.currentWidget));
        await tabs.add(tab);
      }
      shell.activateById(tab.id);
    }
  });
}

// A new panel opens next to the last used panel, or else beside the notebook. JupyterLab itself restores the places of
// panels after the page is reloaded.
function place(panel: Widget | null, notebook: Widget | null) {
  if (panel) {
    return { mode: 'tab-after', ref: panel.id } as const;
  }
  return notebook ? ({ mode: 'split-right', ref: notebook.id } as const) : {};
}

// Asks the user to select one of the [value, text] rows. Resolves to null if the user cancels.
async function choice<T>(title: string, rows: (readonly [T, string])[]): Promise<T | null> {
  const { value } = await InputDialog.getItem({ title, items: rows.map(([, text]) => text) });
  return rows.find(([, text]) => text === value)?.[0] ?? null;
}

async function askForNodes(cluster: ICluster): Promise<number | null> {
  const { value } = await InputDialog.getNumber({ title: `Number of nodes of ${cluster.name}`, value: cluster.nodes });
  return value;
}

async function confirmed(title: string, body: string, label: string): Promise<boolean> {
  const { button } = await showDialog({ title, body, buttons: [Dialog.cancelButton(), Dialog.warnButton({ label })] });
  return button.accept;
}
