// The table of nodes and the list of events. `node_tables.py` computes all their texts, except for the times of day.

const WORKERS_MS = 1100; // a node measures its workers over one second

// Returns a time in the zone of the browser. It has a date unless it is today. `time` is in seconds since the epoch.
function clockText(time) {
  const date = new Date(1000 * time);
  const clock = date.toTimeString().slice(0, 8);
  if (date.toDateString() === new Date().toDateString()) return clock;
  return `${date.toLocaleDateString("en", { month: "short", day: "numeric" })} ${clock}`;
}

function wrapAtCommas(text) {
  return text.replace(/([^,]) /g, "$1\u00a0");
}

function eventRow(event) {
  return make("div", { class: "rustray-event" }, make("small", {}, clockText(event.time)), swatch(event), make("span", {}, event.text));
}

class Sparkline {
  constructor() {
    this.element = make("div", { class: "rustray-sparkline", title: "The last two minutes" });
    this.element.innerHTML = '<svg viewBox="0 -3 100 106" preserveAspectRatio="none"><polygon/><polyline/></svg>';
    this.area = this.element.querySelector("polygon");
    this.line = this.element.querySelector("polyline");
  }

  update(points) {
    if (points === this.line.getAttribute("points")) return;
    const xs = points.split(" ").map((point) => parseInt(point));
    this.line.setAttribute("points", points);
    this.area.setAttribute("points", points && `${xs[0]},0 ${points} ${xs.at(-1)},0`);
  }
}

// One node. A click shows its workers below it.
class NodeRow {
  constructor(node, headings, panel) {
    this.panel = panel;
    this.texts = { name: make("b"), job: make("small"), state: make("span", { class: "rustray-state" }) };
    this.plots = {};
    this.since = make("small");
    this.own = make("small", { class: "rustray-own" }, "this notebook");
    const cell = (key, ...children) => make("div", { role: "cell", "data-column": key }, ...children);
    const cells = [cell("name", this.texts.name, this.own, this.texts.job), cell("state", this.texts.state, this.since)];
    for (const { key } of node.is_up ? headings : []) {
      const parts = [make("span"), make("small")];
      [this.texts[key], this.texts[`${key}_details`]] = parts;
      if (`${key}_plot` in node) {
        this.plots[key] = new Sparkline();
        parts.push(this.plots[key].element);
      }
      cells.push(cell(key, ...parts));
    }
    this.texts.reason = cell("reason");
    this.row = make("div", { class: "rustray-node", role: "row", "data-up": node.is_up }, ...cells, this.texts.reason);
    this.workers = make("div", { class: "rustray-workers" });
    this.element = make("div", { role: "rowgroup" }, this.row, this.workers);
    if (!node.target) return;
    this.row.ariaExpanded = "false";
    onActivate(this.row, () => this.toggle(node.target));
    // An update may replace a button between the two halves of a click.
    this.workers.onpointerdown = ({ target }) => target.value && panel.showDetails(target.value);
    this.workers.onkeydown = (event) => event.key === "Enter" && this.workers.onpointerdown(event);
  }

  async toggle(target) {
    const opening = (this.opening = this.opening ? null : Symbol());
    this.row.ariaExpanded = String(Boolean(opening));
    this.workers.textContent = opening ? "Loading …" : "";
    while (opening && this.opening === opening && this.element.isConnected) {
      if (this.element.offsetParent && !document.hidden && !this.workers.querySelector(":focus-visible")) {
        const content = make("div");
        await this.panel.loadDetails(content, target);
        if (this.opening === opening) this.workers.replaceChildren(content);
      }
      await new Promise((resolve) => setTimeout(resolve, WORKERS_MS));
    }
  }

  update(node) {
    for (const [column, element] of Object.entries(this.texts)) setText(element, column === "job" ? wrapAtCommas(node.job) : node[column]);
    for (const [key, plot] of Object.entries(this.plots)) plot.update(node[`${key}_plot`]);
    setText(this.since, node.since === null ? "" : `since ${clockText(node.since)}`);
    this.own.hidden = !node.is_own;
    this.row.dataset.state = node.state;
    this.row.style.setProperty("--color", node.color);
  }
}

// Shows the sources "headings" and "nodes" in the body of a panel.
class NodeTable {
  constructor(panel) {
    this.panel = panel;
    this.rows = new Map();
    this.header = make("div", { class: "rustray-headings", role: "row" });
    this.element = make("div", { class: "rustray-nodes", role: "table", "aria-label": "Nodes" });
    panel.body.append(this.element);
  }

  update(table) {
    const headings = rowsOf(table.headings);
    showRows(this.header, [{ key: "name", label: "Node" }, { key: "state", label: "State" }, ...headings], ({ key, label, hint = "" }) =>
      make("div", { role: "columnheader", "data-column": key }, make("b", {}, label), make("small", {}, hint)),
    );
    this.element.style.setProperty("--numbers", headings.filter(({ key }) => !table.nodes[`${key}_plot`]).length);
    const earlier = this.rows;
    this.rows = new Map();
    for (const node of rowsOf(table.nodes)) {
      const key = [node.target || node.name, node.is_up, table.headings.key].join();
      const row = earlier.get(key) ?? new NodeRow(node, headings, this.panel);
      row.update(node);
      this.rows.set(key, row);
    }
    arrange(this.element, [this.header, ...[...this.rows.values()].map((row) => row.element)]);
  }
}
