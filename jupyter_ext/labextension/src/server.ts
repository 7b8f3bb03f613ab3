// Client of RustRay's server extension: REST requests, live data, pages, and error messages with advice.

import { URLExt } from '@jupyterlab/coreutils';
import { ServerConnection } from '@jupyterlab/services';
import { TABS } from './panels';

/** The result of `cluster_health` in `rustray/_base/text/health.py`. */
export interface IHealth {
  level: 'ok' | 'warning' | 'error';
  /** For example "3 heads · 1 of 2 nodes". */
  size: string;
  alerts: { level: 'warning' | 'error'; title: string; text: string }[];
}

export interface ICluster {
  name: string;
  state: 'starting' | 'running' | 'broken' | 'stopped';
  /** A problem of the cluster, for example "1 of 3 heads is down", or "". */
  remark: string;
  address: string;
  /** Seconds since the epoch. */
  started: number;
  /** Number of running heads; 0 for a notebook's own cluster, whose single process ends with the notebook. */
  heads: number;
  nodes: number;
  /** Nodes that are waiting to start on other machines, with the reason. */
  launches: string[];
  /** Names of the dead heads and nodes that `repair` starts again. */
  down: string[];
  /** The health of the processes on the server's machine. It is shown while no head answers. */
  health: IHealth;
}

/** Whether the cluster is on a server with an SSH login. It is listed while a program of this machine uses it. */
export function isOverSsh(cluster: ICluster): boolean {
  return cluster.address.startsWith('ssh://');
}

export interface ILaunchOptions {
  nodes: number;
  /** "slurm", "ssh:HOST,HOST", or a launcher in config.toml. */
  on: string;
  /** Options of sbatch or ssh. */
  arguments: string;
}

export interface IStartOptions {
  name: string;
  /** CPUs of each node; null for all cores. */
  num_cpus: number | null;
  heads: number;
  nodes: number;
}

/** A cell, a map, a workspace or an actor: see `Run` in `rustray/_base/model/runs.py`. */
export interface IRun {
  id: string;
  kind: 'cell' | 'map' | 'workspace' | 'actor';
  name: string;
  notebook: string;
  /** The first line of a cell without a name, or "". */
  first_line: string;
  /** Whether the map is a plain `for` loop. */
  is_loop: boolean;
  state: string;
  started: number;
  /** The elements of a map. Their total may be unknown. */
  total: number | null;
  done: number;
  failed: number;
  error: string;
  workspace: string;
  is_active: boolean;
  /** The same for the runs that replace each other. */
  work: string;
  /** For example "failed after 12 s". */
  state_text: string;
  /** For example "15 of 360 done, 2 failed". */
  summary: string;
  /** The most useful part of these two texts. */
  line: string;
  colour: string;
}

export function hasElements(run: IRun): boolean {
  return run.kind === 'cell' || run.kind === 'map';
}

/** Return the noun with which messages name a run. */
export function nounOf(run: IRun): string {
  return run.is_loop ? 'loop' : run.kind;
}

export interface ICardState {
  /** The output of the card by MIME type, or null if its run is unknown. */
  data: Record<string, string> | null;
  has_ended: boolean;
}

export type Theme = 'light' | 'dark';

/** In place of the name of a cluster: the runs on the disk. A single run is also searched in all clusters. */
export const SAVED = '';

const API = 'rustray/api/clusters';

/** A failed request. The message is written for the user. */
export class RequestError extends Error {}

export class RustRayServer {
  constructor(private settings = ServerConnection.makeSettings()) {}

  async list(): Promise<ICluster[]> {
    return this.request('GET', API);
  }

  async start(options: IStartOptions): Promise<ICluster> {
    return this.request('POST', API, options);
  }

  async stop(name: string): Promise<void> {
    await this.request('DELETE', URLExt.join(API, encodeURIComponent(name)));
  }

  async repair(name: string): Promise<ICluster> {
    return this.request('POST', URLExt.join(API, encodeURIComponent(name), 'repair'), {});
  }

  /** Change the number of nodes on the machine of the Jupyter server, or with `on`, on other machines. */
  async scale(name: string, options: { nodes: number } | ILaunchOptions): Promise<ICluster> {
    return this.request('POST', URLExt.join(API, encodeURIComponent(name), 'scale'), options);
  }

  /** The names of the actors and workspaces that end if the cluster shrinks to this number of nodes. */
  async endedByScaling(name: string, nodes: number): Promise<string[]> {
    return this.request('GET', `${URLExt.join(API, encodeURIComponent(name), 'scale')}?nodes=${nodes}`);
  }

  /** The path of a notebook as clusters know it. `path` is below the server's root. */
  async notebookPath(path: string): Promise<string> {
    return this.request('GET', 'rustray/api/notebook' + URLExt.objectToQueryString({ path }));
  }

  /** Without `all`, the server returns only the recent saved runs. */
  async runs(name: string, all = false): Promise<IRun[]> {
    return this.request('GET', runsPath(name) + (all ? '?all=1' : ''));
  }

  async run(name: string, id: string): Promise<IRun> {
    return this.request('GET', URLExt.join(runsPath(name), encodeURIComponent(id)));
  }

  async stopRun(name: string, id: string): Promise<void> {
    await this.request('DELETE', URLExt.join(API, encodeURIComponent(name), 'runs', encodeURIComponent(id)));
  }

  async card(id: string): Promise<ICardState> {
    return this.request('GET', `rustray/api/cards/${encodeURIComponent(id)}`);
  }

  /** Open a WebSocket that receives {panel: {source: columns}} about twice a second. */
  live(name: string, panel: string): WebSocket {
    const { wsUrl, token, appendToken } = this.settings;
    const query = { panels: panel, ...(appendToken && token ? { token } : {}) };
    const path = URLExt.join(wsUrl, API, encodeURIComponent(name), 'live');
    return new this.settings.WebSocket(path + URLExt.objectToQueryString(query));
  }

  /** URL of a panel's page. */
  page(panel: string, cluster: string, theme: Theme): string {
    return URLExt.join(this.settings.baseUrl, pagePath(panel, cluster, theme));
  }

  /** HTML of a panel's page. */
  async pageText(panel: string, cluster: string, theme: Theme): Promise<string> {
    return this.text('GET', pagePath(panel, cluster, theme));
  }

  async runPage(cluster: string, id: string): Promise<string> {
    return this.text('GET', `rustray/runs/${encodeURIComponent(id)}` + URLExt.objectToQueryString({ cluster }));
  }

  private async request<T>(method: string, path: string, body?: unknown): Promise<T> {
    return parsed(await this.text(method, path, body)) as T;
  }

  private async text(method: string, path: string, body?: unknown): Promise<string> {
    const url = URLExt.join(this.settings.baseUrl, path);
    const init = { method, ...(body === undefined ? {} : { body: JSON.stringify(body) }) };
    let response: Response;
    try {
      response = await ServerConnection.makeRequest(url, init, this.settings);
    } catch (error) {
      throw new RequestError('The Jupyter server does not respond. Check that it is running.');
    }
    const text = await response.text();
    if (response.ok) {
      return text;
    }
    throw new RequestError(advice(response.status, parsed(text)));
  }
}

function runsPath(cluster: string): string {
  if (cluster === SAVED) {
    return 'rustray/api/runs';
  }
  return URLExt.join(API, encodeURIComponent(cluster), 'runs');
}

function pagePath(panel: string, cluster: string, theme: Theme): string {
  if (TABS.some(([name]) => name === panel)) {
    return 'rustray/dashboard/overview' + URLExt.objectToQueryString({ cluster, theme, tab: panel });
  }
  return `rustray/dashboard/${encodeURIComponent(panel)}` + URLExt.objectToQueryString({ cluster, theme });
}

function parsed(text: string): unknown {
  try {
    return text ? JSON.parse(text) : null;
  } catch {
    return null; // for example an error page of a proxy
  }
}

// RustRay's own errors have a `reason`, and their message says what to do. For other errors, this function adds advice.
function advice(status: number, answer: unknown): string {
  const { message, reason } = (answer ?? {}) as { message?: string; reason?: string };
  if (message && reason) {
    return message;
  }
  if (status === 401 || status === 403) {
    return 'You are logged out of the Jupyter server. Reload this page to log in.';
  }
  if (status === 404) {
    return (
      "RustRay's server extension is not loaded. Install rustray in the environment of the Jupyter server and restart the " +
      'server. "jupyter server extension list" must then show rustray_jupyter.'
    );
  }
  return `The Jupyter server returned an error (${status}${message ? `: ${message}` : ''}). See the server's log.`;
}
