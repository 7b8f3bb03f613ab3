// The card of one cluster in the sidebar.

import * as React from 'react';
import { Feed, ISummary } from './feed';
import { TABS } from './panels';
import { IRunActions, Runs } from './runs';
import { ICluster, IHealth, isOverSsh, RustRayServer } from './server';
import { Sparkline } from './sparkline';

export interface IActions extends IRunActions {
  connect(name: string): void;
  open(panel: string, name: string): void;
  scale(name: string, nodes: number): void;
  repair(name: string): void;
  launch(name: string): void;
  stop(name: string): void;
}

interface ICardProps {
  cluster: ICluster;
  /** The operation in progress, for example "stopping", or "". */
  operation: string;
  /** Whether the user can see the card. */
  isVisible: boolean;
  /** The path of the current notebook below the server's root, or "". */
  notebook: string;
  server: RustRayServer;
  actions: IActions;
}

export function Card({ cluster, operation, isVisible, notebook, server, actions }: ICardProps): JSX.Element {
  const { name, state } = cluster;
  const hasStarted = state === 'running' || state === 'broken';
  const latest = useSummary(server, name, isVisible && hasStarted);
  // Without nodes there are no new metrics, and the latest metrics are outdated.
  const summary = cluster.nodes > 0 ? latest : null;
  const health = latest?.health ?? cluster.health;
  // The remark repeats the alerts. It also has problems of the connection, such as a lost SSH login.
  const remark = summary === null && health.alerts.length === 0 ? cluster.remark : '';
  // A cluster without a leader sends nothing, but its notebooks stay connected.
  const programs = React.useRef<string[]>([]);
  if (latest !== null || cluster.nodes === 0) {
    programs.current = latest?.jobs.namespace ?? [];
  }
  const path = useNotebookPath(server, notebook);
  const isConnected = path !== null && programs.current.includes(path);
  const label = `rr-cluster-${name}`;
  const node = React.useRef<HTMLElement>(null);
  React.useEffect(() => {
    if (state === 'starting') {
      node.current?.scrollIntoView({ block: 'nearest' });
    }
  }, []);
  React.useLayoutEffect(() => () => moveFocus(node.current), []);
  return (
    <section className="rr-Card" data-connected={isConnected} ref={node} aria-labelledby={label} data-state={operation || state}>
      <header>
        <span className="rr-Card-dot" data-level={health.level} aria-hidden="true" />
        <h3 id={label} title={name}>
          {name}
        </h3>
        <span className="rr-Card-state" aria-live="polite">
          {operation ? `${operation} …` : state === 'starting' ? 'starting …' : state}
        </span>
      </header>
      <div aria-live="polite">
        {health.alerts.map(({ level, title, text }) => (
          <p key={title} className="rr-Card-remark" data-level={level} title={text}>
            {title}
          </p>
        ))}
        {remark && <p className="rr-Card-remark">{remark}</p>}
        {cluster.launches.map(line => (
          <p key={line} className="rr-Card-launch">
            {`Starting on ${line}`}
          </p>
        ))}
      </div>
      {cluster.down.length > 0 && (
        <div className="rr-Card-row">
          <button
            className="rr-Button rr-mod-main"
            title="Start the dead heads and nodes of this machine again. Running work continues"
            {...onClickUnless(operation !== '', () => actions.repair(name))}
          >
            Start dead processes
          </button>
        </div>
      )}
      {hasStarted && (
        <>
          <div className="rr-Card-size">
            {size(cluster, health, summary)}
            {cluster.heads > 0 && <Scale cluster={cluster} isBusy={operation !== ''} actions={actions} />}
          </div>
          <Numbers summary={summary} />
          <div className="rr-Card-row">
            <button
              className={isConnected ? 'rr-Button' : 'rr-Button rr-mod-main'}
              aria-label={`Connect notebook to ${name}`}
              aria-pressed={isConnected}
              title={isConnected ? `${notebook} is connected to ${name}` : `Connect the current notebook to ${name}`}
              {...onClickUnless(operation !== '', () => actions.connect(name))}
            >
              {isConnected ? '✓ Connected' : 'Connect notebook'}
            </button>
            <button
              className="rr-Button rr-mod-stop"
              aria-label={`Stop ${name}`}
              {...onClickUnless(operation !== '', () => actions.stop(name))}
            >
              Stop
            </button>
          </div>
          <div className="rr-Card-panels" role="group" aria-label={`Dashboard of ${name}`}>
            {TABS.map(([panel, title]) => (
              <button
                key={panel}
                className="rr-Link"
                title={`Open the dashboard at ${title}`}
                onClick={() => actions.open(panel, name)}
              >
                {title}
              </button>
            ))}
          </div>
          <Runs cluster={name} isWanted={isVisible && state === 'running'} server={server} actions={actions} />
        </>
      )}
    </section>
  );
}

// Properties of a button that does nothing while the cluster is busy. A button with `disabled` would lose the focus.
function onClickUnless(isBusy: boolean, action: () => void) {
  return { 'aria-disabled': isBusy, onClick: () => isBusy || action() };
}

// Before a card is removed, moves its focus to the top of the sidebar.
function moveFocus(card: HTMLElement | null): void {
  if (card?.contains(document.activeElement)) {
    card.closest('.rr-Sidebar')?.querySelector<HTMLElement>('.rr-Icon')?.focus();
  }
}

// The latest metrics, or null if there are none. They are received only while `isWanted` is true.
function useSummary(server: RustRayServer, name: string, isWanted: boolean): ISummary | null {
  const [summary, setSummary] = React.useState<ISummary | null>(null);
  React.useEffect(() => {
    if (!isWanted) {
      return;
    }
    const feed = new Feed(server, name);
    feed.changed.connect(() => setSummary(feed.summary));
    return () => {
      feed.dispose();
      setSummary(null);
    };
  }, [server, name, isWanted]);
  return summary;
}

// The path of the current notebook as clusters know it, or null. Two folders may have notebooks of the same name.
function useNotebookPath(server: RustRayServer, notebook: string): string | null {
  const [known, setKnown] = React.useState<{ notebook: string; path: string } | null>(null);
  React.useEffect(() => {
    if (notebook !== '') {
      server.notebookPath(notebook).then(
        path => setKnown({ notebook, path }),
        () => undefined // the list of clusters shows that the server does not respond
      );
    }
  }, [server, notebook]);
  return known?.notebook === notebook ? known.path : null;
}

function size(cluster: ICluster, health: IHealth, summary: ISummary | null): JSX.Element {
  const parts = [isOverSsh(cluster) ? 'over SSH' : health.size, summary?.texts.cpus];
  return <span>{parts.filter(Boolean).join(' · ')}</span>;
}

function Numbers({ summary }: { summary: ISummary | null }): JSX.Element {
  const samples = summary?.samples ?? { time: [], cpu: [], memory: [], memory_total: [], tasks: [] };
  return (
    <>
      <Sparkline
        name="CPU"
        value={summary?.texts.cpu ?? '–'}
        times={samples.time}
        values={samples.cpu}
        limit={100}
      />
      <Sparkline
        name="Memory"
        value={summary?.texts.memory ?? '–'}
        times={samples.time}
        values={samples.memory}
        limit={samples.memory_total[samples.memory_total.length - 1]}
      />
      <Sparkline
        name="Tasks"
        value={summary?.texts.tasks ?? '–'}
        times={samples.time}
        values={samples.tasks}
      />
    </>
  );
}

interface IScaleProps {
  cluster: ICluster;
  /** Whether an operation is in progress. */
  isBusy: boolean;
  actions: IActions;
}

function Scale({ cluster: { name, nodes }, isBusy, actions }: IScaleProps): JSX.Element {
  return (
    <span className="rr-Scale" role="group" aria-label={`Nodes of ${name}`}>
      <button
        className="rr-Button"
        aria-label={`Remove a node from ${name}`}
        title={nodes > 1 ? 'Remove a node after its tasks finish. A node without actors goes first' : 'Use Stop to remove the last node'}
        disabled={nodes < 2}
        {...onClickUnless(isBusy, () => actions.scale(name, nodes - 1))}
      >
        −
      </button>
      <button
        className="rr-Button"
        aria-label={`Add a node to ${name}`}
        title="Add a node"
        {...onClickUnless(isBusy, () => actions.scale(name, nodes + 1))}
      >
        +
      </button>
      <button
        className="rr-Button"
        aria-label={`Nodes of ${name} on other machines`}
        title="Nodes on Slurm or over SSH"
        {...onClickUnless(isBusy, () => actions.launch(name))}
      >
        …
      </button>
    </span>
  );
}
