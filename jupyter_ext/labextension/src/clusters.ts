// The list of clusters, and the operations in progress on them.

import { Poll } from '@lumino/polling';
import { IDisposable } from '@lumino/disposable';
import { ISignal, Signal } from '@lumino/signaling';
import { ICluster, ILaunchOptions, IStartOptions, RustRayServer } from './server';

const INTERVAL_MS = 3000;
const MAX_INTERVAL_MS = 30000;
const STARTING = 'starting';

export class Clusters implements IDisposable {
  /** The newest cluster is last, so that cards keep their place. Null before the first response. */
  rows: ICluster[] | null = null;
  /** Error message for the user, or "". */
  problem = '';

  /**
   * @param server - the server extension.
   * @param isVisible - whether the user can see the list. If not, it is not refreshed.
   */
  constructor(private server: RustRayServer, isVisible: () => boolean) {
    this._poll = new Poll({
      auto: false,
      factory: () => this.refresh(),
      frequency: { interval: INTERVAL_MS, backoff: true, max: MAX_INTERVAL_MS },
      standby: () => !isVisible()
    });
  }

  /** Emitted when anything here changes. */
  get changed(): ISignal<this, void> {
    return this._changed;
  }

  get isDisposed(): boolean {
    return this._poll.isDisposed;
  }

  dispose(): void {
    this._poll.dispose();
    Signal.clearData(this);
  }

  /** The operation in progress on a cluster, for example "stopping", or "". */
  operation(name: string): string {
    return this._operations.get(name) ?? '';
  }

  /** Clusters that are being started from here and are not in the server's list yet. */
  pending(): ICluster[] {
    const known = new Set(this.rows?.map(row => row.name));
    return [...this._operations]
      .filter(([name, operation]) => operation === STARTING && !known.has(name))
      .map(([name]) => ({
        name,
        state: STARTING,
        remark: '',
        address: '',
        started: 0,
        heads: 0,
        nodes: 0,
        launches: [],
        down: [],
        health: { level: 'ok', size: '', alerts: [] }
      }));
  }

  /** Refresh now, and regularly from now on. */
  async poll(): Promise<void> {
    await this._poll.refresh();
  }

  /** Fetch the list. If that fails, show the error and reject, so that the poll slows down. */
  async refresh(): Promise<void> {
    try {
      const before = this.rows ?? [];
      this.rows = await this.server.list();
      this.setConnectionProblem('');
      this.reportLost(before);
    } catch (error) {
      this.setConnectionProblem((error as Error).message);
      throw error;
    }
  }

  /** Start a cluster. Resolves to false if it failed; `problem` has the reason. The same applies to `stop` and `scale`. */
  async start(options: IStartOptions): Promise<boolean> {
    this._stopped.delete(options.name);
    return this.run(options.name, STARTING, () => this.server.start(options));
  }

  async stop(name: string): Promise<boolean> {
    this._stopped.add(name);
    const hasStopped = await this.run(name, 'stopping', () => this.server.stop(name));
    if (!hasStopped) {
      this._stopped.delete(name);
    }
    return hasStopped;
  }

  async repair(name: string): Promise<boolean> {
    return this.run(name, 'repairing', () => this.server.repair(name));
  }

  async scale(name: string, options: { nodes: number } | ILaunchOptions): Promise<boolean> {
    return this.run(name, 'scaling', () => this.server.scale(name, options));
  }

  /** Show an error message, or remove it with "". */
  report(problem: string): void {
    this.problem = problem;
    this._changed.emit();
  }

  private async run(name: string, operation: string, request: () => Promise<unknown>): Promise<boolean> {
    this._operations.set(name, operation);
    this.report('');
    try {
      await request();
      return true;
    } catch (error) {
      this.report((error as Error).message);
      return false;
    } finally {
      await this.refresh().catch(() => undefined); // `refresh` has reported the error
      this._operations.delete(name);
      this._changed.emit();
    }
  }

  // Connection errors disappear after the next successful request. Errors of operations stay until they are dismissed.
  private setConnectionProblem(problem: string): void {
    if (problem || this._hasConnectionProblem) {
      this.problem = problem;
    }
    this._hasConnectionProblem = problem !== '';
    this._changed.emit();
  }

  // Reports clusters that have disappeared, until they run again. Clusters that the user has stopped here are not reported.
  // A notebook's own cluster is not reported either, because it stops with its notebook.
  private reportLost(before: ICluster[]): void {
    const running = new Set(this.rows?.map(row => row.name));
    const lost = before.filter(({ name, heads }) => heads > 0 && !running.has(name) && !this._stopped.has(name));
    const text = (names: string[]) => names.map(name => `Cluster '${name}' has stopped.`).join(' ');
    const isShown = this._lost.length > 0 && this.problem === text(this._lost);
    this._lost = [...(isShown ? this._lost.filter(name => !running.has(name)) : []), ...lost.map(({ name }) => name)];
    if (isShown || lost.length > 0) {
      this.report(text(this._lost));
    }
  }

  private _poll: Poll;
  private _operations = new Map<string, string>();
  private _stopped = new Set<string>();
  private _lost: string[] = [];
  private _changed = new Signal<this, void>(this);
  private _hasConnectionProblem = false;
}
