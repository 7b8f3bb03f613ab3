// The JupyterLab plugin: sidebar, commands and dashboard tabs.

import { ILabShell, ILayoutRestorer, JupyterFrontEnd, JupyterFrontEndPlugin } from '@jupyterlab/application';
import { ICommandPalette, IThemeManager, showErrorMessage, WidgetTracker } from '@jupyterlab/apputils';
import { INotebookTracker } from '@jupyterlab/notebook';
import { continueCards, handleOutputLinks } from './cards';
import { addCommands, CommandIDs } from './commands';
import { DashboardTab } from './dashboard';
import { notifyAboutEndedRuns } from './notifications';
import { runActions } from './run_tab';
import { RustRayServer, SAVED, Theme } from './server';
import { Sidebar } from './sidebar';
import { completeSilentCards } from './silent_cards';

const plugin: JupyterFrontEndPlugin<void> = {
  id: '@rustray/jupyterlab-rustray:plugin',
  description: 'Manages RustRay clusters in a sidebar.',
  autoStart: true,
  requires: [INotebookTracker],
  optional: [ILabShell, ILayoutRestorer, ICommandPalette, IThemeManager],
  activate: (
    app: JupyterFrontEnd,
    notebooks: INotebookTracker,
    shell: ILabShell | null,
    restorer: ILayoutRestorer | null,
    palette: ICommandPalette | null,
    themes: IThemeManager | null
  ) => {
    const { commands } = app;
    const server = new RustRayServer(app.serviceManager.serverSettings);
    const notebook = () => notebooks.currentWidget?.context.localPath ?? '';
    const runs = runActions(app.shell, server, shell !== null);
    const sidebar = new Sidebar(server, notebook, {
      ...runs,
      start: () => void commands.execute(CommandIDs.start),
      ssh: () => void commands.execute(CommandIDs.ssh),
      stop: name => void commands.execute(CommandIDs.stop, { name }),
      repair: name => void commands.execute(CommandIDs.repair, { name }),
      scale: (name, nodes) => void commands.execute(CommandIDs.scale, { name, nodes }),
      launch: name => void commands.execute(CommandIDs.launch, { name }),
      connect: name => void commands.execute(CommandIDs.connect, { name }),
      open: (panel, name) => void commands.execute(CommandIDs.dashboard, { panel, name })
    });
    notebooks.currentChanged.connect(() => sidebar.update());
    app.shell.add(sidebar, 'left', { rank: 600 });
    restorer?.add(sidebar, sidebar.id);

    const theme = (): Theme => (themes?.theme && !themes.isLight(themes.theme) ? 'dark' : 'light');
    const tabs = new WidgetTracker<DashboardTab>({ namespace: 'rustray-dashboard' });
    themes?.themeChanged.connect(() => tabs.forEach(tab => tab.content.setTheme(theme())));
    const openRun = (id: string) =>
      server.run(SAVED, id).then(
        run => runs.openRun(SAVED, run),
        error => showErrorMessage('Cannot show the run', error)
      );
    // The curves of a dashboard send this event: see `curves.js`.
    document.addEventListener('rustray-open-run', event => {
      event.preventDefault();
      void openRun((event as CustomEvent<string>).detail);
    });
    notebooks.widgetAdded.connect((_, panel) => {
      continueCards(panel);
      notifyAboutEndedRuns(panel, app.shell);
      handleOutputLinks(panel, openRun);
      void completeSilentCards(panel, server);
    });
    addCommands({ app, server, sidebar, notebooks, theme, tabs: shell && tabs });
    void restorer?.restore(tabs, {
      command: CommandIDs.dashboard,
      args: tab => ({ panel: tab.page.panel, name: tab.page.cluster }),
      name: tab => tab.id
    });
    for (const command of Object.values(CommandIDs)) {
      palette?.addItem({ command, category: 'RustRay' });
    }
  }
};

export default plugin;
