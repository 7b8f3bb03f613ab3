// The runs in the sidebar: the cells, maps, workspaces and actors of each cluster, and the saved runs.

import { UseSignal } from '@jupyterlab/ui-components';
import { Poll } from '@lumino/polling';
import { Signal } from '@lumino/signaling';
import * as React from 'react';
import { hasElements, IRun, nounOf, RustRayServer, SAVED } from './server';

const INTERVAL_MS = 1500;
const SAVED_INTERVAL_MS = 3000;
const MAX_INTERVAL_MS = 10000;
/** A short list has this many rows, and as many further failed runs. It always has the running cells and maps. */
const SHORT_ROWS = 5;
/** The server sends this many saved runs, unless it is asked for all (`MAX_SAVED` in `runs.py`). */
const MAX_SAVED = 50;
/** A cluster lists this many living actors (`MAX_ACTORS` in `rustray/_cluster/head/runs.py`). */
const MAX_ACTORS = 100;
const DATE_FORMAT = { month: 'short', day: 'numeric', hour: '2-digit', minute: '2-digit', hourCycle: 'h23' } as const;

export interface IRunActions {
  openRun(cluster: string, run: IRun): void;
  stopRun(cluster: string, run: IRun): void;
}

interface IRunsProps {
  cluster: string;
  /** Whether to ask the server for the runs. */
  isWanted: boolean;
  server: RustRayServer;
  actions: IRunActions;
}

/** The runs that the card of each cluster has. The list of saved runs does not repeat them. */
const runsInCards = new Map<string, IRun[]>();
const cardsChanged = new Signal<unknown, void>(runsInCards);

function isInCard(run: IRun): boolean {
  const lists = Array.from(runsInCards.values());
  return lists.some(listed => listed.some(other => other.id === run.id || replaces(other, run)));
}

/** Return the runs, and whether they are current. */
function useRuns({ cluster, isWanted, server }: IRunsProps, interval: number, all = false): [IRun[], boolean] {
  const [runs, setRuns] = React.useState<IRun[]>([]);
  const [isCurrent, setIsCurrent] = React.useState(true);
  React.useEffect(() => {
    if (!isWanted) {
      return;
    }
    const poll = new Poll({
      factory: async () => {
        try {
          setRuns(await server.runs(cluster, all));
          setIsCurrent(true);
        } catch (error) {
          setIsCurrent(false);
          throw error; // the poll slows down
        }
      },
      frequency: { interval, backoff: true, max: MAX_INTERVAL_MS }
    });
    return () => poll.dispose();
  }, [server, cluster, isWanted, interval, all]);
  return [runs, isCurrent];
}

export function SavedRuns(props: Omit<IRunsProps, 'cluster'>): JSX.Element {
  const [showsAll, setShowsAll] = React.useState(false);
  // All runs may be thousands, so the server is asked for them less often.
  const [runs, isCurrent] = useRuns({ ...props, cluster: SAVED }, showsAll ? MAX_INTERVAL_MS : SAVED_INTERVAL_MS, showsAll);
  const isCut = runs.length >= MAX_SAVED;
  const shared = { cluster: SAVED, actions: props.actions, isCurrent, isCut, onShowAll: setShowsAll };
  return (
    <div className="rr-Saved">
      <UseSignal signal={cardsChanged}>
        {() => <RunList title="Saved runs" runs={runs.filter(run => !isInCard(run))} {...shared} />}
      </UseSignal>
    </div>
  );
}

export function Runs(props: IRunsProps): JSX.Element {
  const { cluster, isWanted, actions } = props;
  const [runs, isCurrent] = useRuns(props, INTERVAL_MS);
  // A layout effect runs before the browser paints, so a run is never visible in both lists.
  React.useLayoutEffect(() => {
    runsInCards.set(cluster, runs);
    cardsChanged.emit();
    return () => {
      runsInCards.delete(cluster);
      cardsChanged.emit();
    };
  }, [cluster, runs]);
  const shared = { cluster, actions, isCurrent: isCurrent && isWanted };
  const actors = runs.filter(run => run.kind === 'actor' && run.is_active).length;
  return (
    <>
      <RunList title="Runs" runs={runs.filter(hasElements)} {...shared} />
      <RunList title="Workspaces and actors" runs={runs.filter(run => !hasElements(run))} {...shared} />
      {actors >= MAX_ACTORS && (
        <p className="rr-Card-launch">{`These are the newest ${MAX_ACTORS} actors. %rustray actors lists the others.`}</p>
      )}
    </>
  );
}

interface IListProps {
  title: string;
  runs: IRun[];
  /** False if the cluster does not answer. */
  isCurrent: boolean;
  /** Whether the server has more runs than these. */
  isCut?: boolean;
  /** Only the saved runs have it. Their number is unknown until the user has asked for all. */
  onShowAll?(showsAll: boolean): void;
  cluster: string;
  actions: IRunActions;
}

function RunList({ title, runs, isCurrent, isCut, onShowAll, cluster, actions }: IListProps): JSX.Element | null {
  const [showsAll, setShowsAll] = React.useState(false);
  if (runs.length === 0 && !isCut) {
    return null;
  }
  const short = shortList(runs);
  const toggle = () => {
    onShowAll?.(!showsAll);
    setShowsAll(!showsAll);
  };
  return (
    <div className="rr-Runs" data-current={isCurrent}>
      <h4>{isCurrent ? title : `${title} (out of date)`}</h4>
      <ul aria-label={[title, cluster].filter(Boolean).join(' of ')}>
        {(showsAll ? runs : short).map(run => (
          <Row key={run.id} run={run} cluster={cluster} actions={actions} />
        ))}
      </ul>
      {(short.length < runs.length || isCut) && (
        <button className="rr-Link" onClick={toggle}>
          {showsAll ? 'Show fewer' : onShowAll ? 'Show more' : `Show ${runs.length - short.length} more`}
        </button>
      )}
    </div>
  );
}

/** Whether `run` is a later attempt of the ended cell or map `older`. */
function replaces(run: IRun, older: IRun): boolean {
  return run.work === older.work && hasElements(run) && !older.is_active && run.started > older.started;
}

function shortList(attempts: IRun[]): IRun[] {
  const runs = attempts.filter(older => !attempts.some(run => replaces(run, older)));
  const failed = runs.filter(run => run.state === 'failed' || run.state === 'lost').slice(0, SHORT_ROWS);
  return runs.filter((run, index) => index < SHORT_ROWS || failed.includes(run) || (run.is_active && hasElements(run)));
}

function Row({ run, cluster, actions }: { run: IRun; cluster: string; actions: IRunActions }): JSX.Element {
  const action = hasElements(run) ? 'Stop' : 'Close';
  const started = new Date(run.started * 1000).toLocaleString(undefined, DATE_FORMAT);
  const origin = [nounOf(run), run.notebook, started].filter(Boolean).join(' · ');
  const tooltip = [run.first_line, origin, run.state_text, run.summary, run.error, 'Click for details'];
  return (
    <li className="rr-Run" data-state={run.state}>
      <button
        className="rr-Run-open"
        title={tooltip.filter(Boolean).join('\n')}
        onClick={() => actions.openRun(cluster, run)}
      >
        <span className="rr-Run-name">
          <span className="rr-Run-dot" style={{ background: run.colour }} aria-hidden="true" />
          {run.name}
        </span>
        {run.is_loop && run.first_line && <span className="rr-Run-loop">{run.first_line}</span>}
        {run.state === 'running' && run.kind === 'map' && run.total !== null && (
          <progress className="rr-Run-bar" max={run.total} value={run.done + run.failed} />
        )}
        <span className="rr-Run-line">{run.line}</span>
      </button>
      {run.is_active && cluster !== SAVED && (
        <button
          className="rr-Button rr-mod-stop"
          aria-label={`${action} the ${nounOf(run)} ${run.name}`}
          onClick={() => actions.stopRun(cluster, run)}
        >
          {action}
        </button>
      )}
    </li>
  );
}
