// Live metrics of one cluster over a WebSocket, which reconnects until the feed is disposed.

import { IDisposable } from '@lumino/disposable';
import { ISignal, Signal } from '@lumino/signaling';
import { IHealth, RustRayServer } from './server';

export interface ISummary {
  /** Samples of the last minute, oldest first. */
  samples: {
    /** Milliseconds since the epoch. */
    time: number[];
    /** Percent. */
    cpu: number[];
    /** Bytes. */
    memory: number[];
    memory_total: number[];
    /** Tasks per second. */
    tasks: number[];
  };
  /** The latest values. Only `cpus` exists before the first sample. */
  texts: { cpus: string; cpu?: string; memory?: string; tasks?: string };
  health: IHealth;
  /** The running programs. The namespace of a notebook is its path: see `RustRayServer.notebookPath`. */
  jobs: { namespace: string[] };
}

const PANEL = 'summary';
const RETRY_MS = [500, 1000, 2000, 5000];
/** Without a leader, the connection stays open but receives nothing. */
const STALE_MS = 5000;

export class Feed implements IDisposable {
  /** The latest metrics; null while there is no connection. */
  summary: ISummary | null = null;

  constructor(private server: RustRayServer, private cluster: string) {
    this.connect();
  }

  /** Emitted when `summary` changes. */
  get changed(): ISignal<this, void> {
    return this._changed;
  }

  get isDisposed(): boolean {
    return this._disposed;
  }

  dispose(): void {
    this._disposed = true;
    window.clearTimeout(this._retry);
    this._socket?.close();
    Signal.clearData(this);
  }

  private connect(): void {
    this._socket = this.server.live(this.cluster, PANEL);
    this._socket.onmessage = event => {
      this._failures = 0;
      this.setSummary(JSON.parse(event.data)[PANEL]);
      window.clearTimeout(this._stale);
      this._stale = window.setTimeout(() => this.setSummary(null), STALE_MS);
    };
    this._socket.onclose = () => {
      if (this._disposed) {
        return;
      }
      this.setSummary(null);
      const delay = RETRY_MS[Math.min(this._failures++, RETRY_MS.length - 1)];
      this._retry = window.setTimeout(() => this.connect(), delay);
    };
  }

  private setSummary(summary: ISummary | null): void {
    if (!this._disposed) {
      this.summary = summary;
      this._changed.emit();
    }
  }

  private _socket: WebSocket | null = null;
  private _failures = 0;
  private _retry = 0;
  private _stale = 0;
  private _disposed = false;
  private _changed = new Signal<this, void>(this);
}
