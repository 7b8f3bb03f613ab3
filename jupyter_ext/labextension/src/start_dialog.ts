// The dialogs with the options of a new cluster, of nodes on other machines, and of a server with an SSH login.

import { Dialog } from '@jupyterlab/apputils';
import { Widget } from '@lumino/widgets';
import { ILaunchOptions, IStartOptions } from './server';

/**
 * A dialog that keeps the focus in the field that the user is editing.
 *
 * Other widgets can take the focus while a dialog is open, for example the launcher shortly after JupyterLab has started.
 * JupyterLab's dialog then moves the focus to its first field, and the user would continue typing there.
 */
class FormDialog<T> extends Dialog<T> {
  private lastFocused: HTMLElement | null = null;

  handleEvent(event: Event): void {
    if (event.type === 'focus') {
      const target = event.target as HTMLElement;
      if (this.node.contains(target)) {
        this.lastFocused = target;
      } else if (this.lastFocused !== null) {
        event.stopPropagation();
        this.lastFocused.focus();
        return;
      }
    }
    super.handleEvent(event);
  }
}

/**
 * Ask the user for the options of a new cluster. Resolves to null if the user cancels.
 *
 * @param taken - names of existing clusters.
 */
export async function askForOptions(taken: string[]): Promise<IStartOptions | null> {
  const result = await new FormDialog({
    title: 'Start a cluster',
    body: new StartForm(freeName(taken)),
    buttons: [Dialog.cancelButton(), Dialog.okButton({ label: 'Start' })],
    focusNodeSelector: 'input[name=name]'
  }).launch();
  return result.button.accept ? result.value : null;
}

class StartForm extends Widget implements Dialog.IBodyWidget<IStartOptions> {
  constructor(name: string) {
    super();
    this.addClass('rr-Form');
    this.node.innerHTML = `
      <label>Name
        <input name="name" required maxlength="64" pattern="[a-z0-9][a-z0-9_\\-]*" autocomplete="off" spellcheck="false">
        <small>Use lowercase letters, digits, - and _. Begin with a letter or digit.</small>
      </label>
      <label>Nodes
        <input name="nodes" type="number" min="0" max="100" value="1" required>
      </label>
      <label>CPUs per node
        <input name="num_cpus" type="number" min="0" step="any" placeholder="all cores">
      </label>
      <fieldset>
        <legend>Heads</legend>
        <label><input name="heads" type="radio" value="1" checked> 1</label>
        <label><input name="heads" type="radio" value="3"> 3 (survives the loss of one)</label>
      </fieldset>`;
    this.field('name').value = name;
  }

  getValue(): IStartOptions {
    const cpus = this.field('num_cpus').value;
    return {
      name: this.field('name').value.trim(),
      num_cpus: cpus === '' ? null : Number(cpus),
      heads: Number(this.field('heads', ':checked').value),
      nodes: Number(this.field('nodes').value)
    };
  }

  private field(name: string, which = ''): HTMLInputElement {
    return this.node.querySelector<HTMLInputElement>(`input[name=${name}]${which}`)!;
  }
}

/** Ask the user where to start nodes. Resolves to null if the user cancels. */
export async function askForLaunch(name: string): Promise<ILaunchOptions | null> {
  const result = await new FormDialog({
    title: `Nodes of ${name} on other machines`,
    body: new LaunchForm(),
    buttons: [Dialog.cancelButton(), Dialog.okButton({ label: 'Start' })],
    focusNodeSelector: 'input[name=on]'
  }).launch();
  return result.button.accept ? result.value : null;
}

class LaunchForm extends Widget implements Dialog.IBodyWidget<ILaunchOptions> {
  constructor() {
    super();
    this.addClass('rr-Form');
    this.node.innerHTML = `
      <label>Where
        <input name="on" required value="slurm" autocomplete="off" spellcheck="false">
        <small>slurm, ssh:HOST,HOST, or a launcher in config.toml</small>
      </label>
      <label>Nodes
        <input name="nodes" type="number" min="0" max="100" value="1" required>
        <small>0 releases all nodes there.</small>
      </label>
      <label>Options
        <input name="arguments" placeholder="--partition=gpu --time=1:00:00" autocomplete="off" spellcheck="false">
        <small>Options of sbatch or ssh</small>
      </label>`;
  }

  getValue(): ILaunchOptions {
    const value = (name: string) => this.node.querySelector<HTMLInputElement>(`input[name=${name}]`)!.value.trim();
    return { on: value('on'), nodes: Number(value('nodes')), arguments: value('arguments') };
  }
}

/** Ask the user for a server. Resolves to the arguments of `%rustray init`, or to null if the user cancels. */
export async function askForServer(): Promise<string | null> {
  const result = await new FormDialog({
    title: 'Connect notebook to a server',
    body: new ServerForm(),
    buttons: [Dialog.cancelButton(), Dialog.okButton({ label: 'Connect' })],
    focusNodeSelector: 'input[name=host]'
  }).launch();
  return result.button.accept ? result.value : null;
}

class ServerForm extends Widget implements Dialog.IBodyWidget<string> {
  constructor() {
    super();
    this.addClass('rr-Form');
    const field = (name: string, label: string, attributes: string) =>
      `<label>${label}<input name="${name}" ${attributes} autocomplete="off" spellcheck="false"></label>`;
    this.node.innerHTML = [
      field('host', 'Server', 'required pattern="\\S+" placeholder="user@host, as for ssh"'),
      field('python', 'Python on the server', 'placeholder="a copy of this environment"'),
      field('on', 'Nodes on', 'placeholder="the server itself, or: slurm"'),
      field('max', 'Most nodes there', 'type="number" min="1" max="100" placeholder="1"'),
      field('idle', 'Stop when idle for', 'placeholder="1h"')
    ].join('');
  }

  getValue(): string {
    const [host, ...options] = [...this.node.querySelectorAll('input')];
    const words = options
      .map(({ name, value }) => [name, value.trim()])
      .filter(([, value]) => value)
      .map(([name, value]) => `--${name} ${/\s/.test(value) ? JSON.stringify(value) : value}`);
    return [`ssh://${host.value.replace(/^ssh:\/\//, '')}`, ...words].join(' ');
  }
}

function freeName(taken: string[]): string {
  let name = 'default';
  for (let i = 2; taken.includes(name); i++) {
    name = `default-${i}`;
  }
  return name;
}
