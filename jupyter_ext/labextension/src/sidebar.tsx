// The sidebar: a card for each cluster, or a button to start one.

import { ReactWidget, refreshIcon, addIcon, terminalIcon, UseSignal } from '@jupyterlab/ui-components';
import { Signal } from '@lumino/signaling';
import * as React from 'react';
import { Card, IActions } from './card';
import { Clusters } from './clusters';
import { rustrayIcon } from './icon';
import { SavedRuns } from './runs';
import { RustRayServer } from './server';

const SSH = 'Use a server over SSH';

export class Sidebar extends ReactWidget {
  constructor(
    private server: RustRayServer,
    private notebook: () => string,
    private actions: IActions & { start(): void; ssh(): void }
  ) {
    super();
    this.id = 'rustray-sidebar';
    this.addClass('rr-Sidebar');
    this.title.icon = rustrayIcon;
    this.title.caption = 'RustRay clusters';
    this.node.setAttribute('role', 'region');
    this.node.setAttribute('aria-label', 'RustRay clusters');
    this.clusters = new Clusters(server, () => this.canBeSeen);
    document.addEventListener('visibilitychange', this._onVisibility);
  }

  readonly clusters: Clusters;

  /** Whether the user can see the sidebar. */
  get canBeSeen(): boolean {
    return this.isVisible && !document.hidden;
  }

  dispose(): void {
    document.removeEventListener('visibilitychange', this._onVisibility);
    this.clusters.dispose();
    super.dispose();
  }

  protected onAfterShow(): void {
    this._onVisibility();
  }

  protected onAfterHide(): void {
    this._onVisibility();
  }

  protected render(): JSX.Element {
    const { clusters } = this;
    return (
      <>
        <div className="rr-Head">
          <h2>RustRay</h2>
          <button className="rr-Icon" title="Start a cluster" aria-label="Start a cluster" onClick={this.actions.start}>
            <addIcon.react tag="span" />
          </button>
          <button className="rr-Icon" title={SSH} aria-label={SSH} onClick={this.actions.ssh}>
            <terminalIcon.react tag="span" />
          </button>
          <button className="rr-Icon" title="Refresh" aria-label="Refresh" onClick={() => void clusters.poll()}>
            <refreshIcon.react tag="span" />
          </button>
        </div>
        <UseSignal signal={clusters.changed}>{() => <Problem clusters={clusters} />}</UseSignal>
        <UseSignal signal={clusters.changed}>
          {() => <UseSignal signal={this._visibilityChanged}>{() => this.list()}</UseSignal>}
        </UseSignal>
        <UseSignal signal={this._visibilityChanged}>
          {() => <SavedRuns isWanted={this.canBeSeen} server={this.server} actions={this.actions} />}
        </UseSignal>
      </>
    );
  }

  private list(): JSX.Element | null {
    const { rows } = this.clusters;
    const pending = this.clusters.pending();
    if (rows === null) {
      return null;
    }
    if (rows.length + pending.length === 0) {
      return (
        <div className="rr-Empty">
          <p>No cluster is running.</p>
          <button className="rr-Button rr-mod-main" onClick={this.actions.start}>
            Start a cluster
          </button>
          <p>
            <button className="rr-Link" onClick={this.actions.ssh}>
              {SSH}
            </button>
          </p>
        </div>
      );
    }
    return (
      <div className="rr-List">
        {[...rows, ...pending].map(cluster => (
          <Card
            key={cluster.name}
            cluster={cluster}
            operation={this.clusters.operation(cluster.name)}
            isVisible={this.canBeSeen}
            notebook={this.notebook()}
            server={this.server}
            actions={this.actions}
          />
        ))}
      </div>
    );
  }

  private _onVisibility = (): void => {
    this._visibilityChanged.emit();
    if (this.canBeSeen) {
      void this.clusters.poll();
    }
  };

  private _visibilityChanged = new Signal<this, void>(this);
}

function Problem({ clusters }: { clusters: Clusters }): JSX.Element | null {
  return clusters.problem ? (
    <div className="rr-Problem" role="alert">
      <span>{clusters.problem}</span>
      <button className="rr-Icon" aria-label="Dismiss" title="Dismiss" onClick={() => clusters.report('')}>
        ×
      </button>
    </div>
  ) : null;
}
