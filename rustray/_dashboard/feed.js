// Arranges panels in a web page or notebook, and updates them. `scripts.py` joins this file with those that it uses.
//
// A message is {panel: table}: see `panel_tables.py`. Tests and scripts can use these attributes:
//
// - data-rustray-panel: the name of a panel
// - data-rustray-value: the key of a value above a plot. data-rustray-number is the value as a plain number.
// - data-rustray-state: "connecting", "live", "late", "reconnecting" or "ended". The element around all panels has it.
//   A "late" page gets data, but what it shows is old.

const OVERVIEW = "overview";
const CONNECTED_STATES = ["live", "late"];

class Panels {
  // `items` come from `rustray._dashboard.plots.items`. If they have tabs, they are the overview.
  // `options.details(target)` resolves to the HTML for a click. `options.tab` is the first tab to show.
  // `options.runUrl(id)` returns the URL of the page of a run, if the Jupyter server has one.
  static async show(Bokeh, items, root, options) {
    const tree = root.getRootNode(); // marimo puts a widget into a shadow tree, where styles of the page do not apply
    if (!tree.querySelector("#rustray-style")) (tree.head ?? tree).append(make("style", { id: "rustray-style" }, STYLE));
    const panels = new Panels(Bokeh, items, options);
    root.replaceChildren(panels.element);
    panels.setState("connecting", "Connecting …");
    await panels.showTab(options.tab ?? OVERVIEW);
    return panels;
  }

  constructor(Bokeh, items, options) {
    this.Bokeh = Bokeh;
    const onDetails = () => this.all.forEach((panel) => panel.details.replaceChildren());
    const panelOf = (item) => new (item.name === "curves" ? CurvesPanel : Panel)(item, { ...options, onDetails });
    this.all = new Map(items.map((item) => [item.name, panelOf(item)]));
    this.tabs = new Map();
    this.cluster = make("span");
    this.status = make("div", { class: "rustray-status", role: "status" });
    this.alerts = make("div", { class: "rustray-alerts" });
    this.grid = make("div", { class: "rustray-grid" }, ...[...this.all.values()].map((panel) => panel.element));
    this.element = make("div", { class: "rustray-panels" }, this.alerts, this.status, this.grid);
    if (items.some((item) => item.tabs.length)) this.addTabs(items);
  }

  addTabs(items) {
    // Each further tab has the name of one of its panels. Ray and Dask lack some panels.
    for (const name of [OVERVIEW, ...items.filter((item) => item.tabs.includes(item.name)).map((item) => item.name)]) {
      const title = name[0].toUpperCase() + name.slice(1);
      const tab = make("button", { role: "tab" }, title, make("span", { class: "rustray-badge" }));
      tab.onclick = () => this.showTab(name);
      this.tabs.set(name, tab);
    }
    const title = make("div", { class: "rustray-title" }, make("b", {}, "RustRay"), this.cluster);
    this.element.prepend(make("div", { class: "rustray-top" }, title, make("div", { role: "tablist" }, ...this.tabs.values())));
    this.element.classList.add("rustray-overview");
  }

  async showTab(name) {
    this.tab = this.grid.dataset.tab = name;
    this.updateTabs();
    for (const { item, element } of this.all.values()) element.hidden = item.tabs.length > 0 && !item.tabs.includes(name);
    for (const panel of this.all.values()) {
      if (panel.element.hidden) continue;
      await panel.draw(this.Bokeh);
      panel.render();
    }
    this.updateTextColor();
  }

  updateTabs() {
    for (const [name, tab] of this.tabs) {
      const panel = this.all.get(name);
      tab.setAttribute("aria-selected", name === this.tab);
      setText(tab.lastChild, panel?.table?.badge?.text[0] ?? "");
    }
  }

  update(message) {
    this.updateTextColor();
    for (const [name, table] of Object.entries(message)) this.all.get(name)?.update(table);
    this.updateTabs();
    this.setState("live", "");
  }

  setCluster(name) {
    setText(this.cluster, name);
  }

  // Sets what the Jupyter server knows about dead processes, also if no head answers: see `outageOf`.
  setOutage(outage) {
    this.outage = outage;
    this.updateAlerts();
  }

  get hasTrouble() {
    return this.element.dataset.rustrayState === "reconnecting" || this.alerts.hasChildNodes();
  }

  updateAlerts() {
    const isConnected = CONNECTED_STATES.includes(this.element.dataset.rustrayState);
    const alerts = isConnected ? rowsOf(this.all.get("health")?.table?.alerts) : (this.outage?.alerts ?? []);
    // One button restarts all dead processes.
    const withButton = this.outage && alerts.find((alert) => alert.can_restart);
    const rows = alerts.map((alert) => ({ ...alert, hasButton: alert === withButton }));
    showRows(this.alerts, rows, ({ level, title, text, hasButton }) => {
      const message = make("span", {}, make("b", {}, `${title}.`), ` ${text}`);
      const alert = make("div", { class: "rustray-alert", role: "alert", "data-level": level }, message);
      if (hasButton) alert.append(button("Start dead processes", (event) => this.repair(event.target, message.lastChild)));
      return alert;
    });
  }

  async repair(pressed, message) {
    pressed.disabled = true;
    message.textContent = " Starting …";
    try {
      await this.outage.repair();
      this.setOutage(null);
    } catch (error) {
      message.textContent = ` The start failed: ${error.message}`;
      pressed.disabled = false;
    }
  }

  // Resolves to the visible panels as HTML, with images in place of the plots.
  async picture() {
    for (const panel of this.all.values()) panel.render(); // the latest tables may still wait for their frame
    // Bokeh builds new labels of an axis asynchronously. Until then, it shows the numbers behind them.
    await new Promise((resolve) => setTimeout(resolve));
    const copy = this.element.cloneNode(true);
    const originals = [...this.element.querySelectorAll(".rustray-figure")];
    const figures = copy.querySelectorAll(".rustray-figure");
    for (const { element, views } of [...this.all.values()].flatMap((panel) => panel.plots)) {
      if (!element.clientWidth || !element.clientHeight) continue;
      const src = views.roots[0].export("png").canvas.toDataURL("image/webp");
      figures[originals.indexOf(element)].replaceChildren(make("img", { src, style: "max-width: 100%; max-height: 100%" }));
    }
    for (const element of copy.querySelectorAll("button, [hidden], .rustray-details")) element.remove();
    delete copy.dataset.rustrayState;
    return `<style>${STYLE}</style>${copy.outerHTML}`;
  }

  setState(state, text) {
    this.element.dataset.rustrayState = state;
    for (const name of ["runs", "tasks"]) this.all.get(name)?.setOutdated(!CONNECTED_STATES.includes(state));
    setText(this.status, text);
    this.updateAlerts();
  }

  // The text colour of the page changes with its theme.
  updateTextColor() {
    const color = getComputedStyle(this.element).color;
    if (!color) return; // an element outside the page has no colour
    if (color !== this.color) {
      this.color = color;
      // A page may use any colour space, but Bokeh needs RGB. A painted pixel converts the colour.
      canvas.clearRect(0, 0, 1, 1);
      canvas.fillStyle = color;
      canvas.fillRect(0, 0, 1, 1);
      this.pixel = canvas.getImageData(0, 0, 1, 1).data;
    }
    const [red, green, blue, alpha] = this.pixel;
    const rgba = (opacity) => `rgba(${red}, ${green}, ${blue}, ${opacity})`;
    const hasLightText = green > 127;
    this.element.style.setProperty("--page", hasLightText ? "#1f2226" : "#fff");
    for (const panel of this.all.values()) panel.setTextColor(rgba(alpha / 255), rgba(0.7));
  }

  remove() {
    for (const panel of this.all.values()) panel.remove();
    this.element.remove();
  }
}

// Calls `onChange(visible)` whenever the element becomes visible or hidden. Returns a function that stops this.
function watchVisibility(element, onChange) {
  let intersects = false;
  let visible = null;
  const check = () => {
    const now = intersects && document.visibilityState === "visible";
    if (now !== visible) onChange((visible = now));
  };
  const observer = new IntersectionObserver((entries) => {
    intersects = entries.at(-1).isIntersecting;
    check();
  });
  observer.observe(element);
  document.addEventListener("visibilitychange", check);
  return () => {
    observer.disconnect();
    document.removeEventListener("visibilitychange", check);
  };
}

async function fetchJson(url, options) {
  const response = await fetch(url, options);
  const answer = await response.json();
  if (!response.ok) throw new Error(answer.message);
  return answer;
}

// Asks the Jupyter server for the HTML of a target. `cluster` is the URL of the cluster in the REST API.
async function fetchDetails(cluster, target, headers) {
  return (await fetchJson(`${cluster}/details?${new URLSearchParams({ target })}`, { headers })).html;
}

const OUTAGE_MS = 3000;

// Asks the Jupyter server for the dead heads and nodes of its machine. Resolves to null if it reports none.
async function outageOf(cluster, headers) {
  // Only the list of clusters is answered without a head.
  const [, list, name] = cluster.match(/(.*)\/(.*)/);
  const rows = await fetchJson(list, { headers }).catch(() => []);
  const row = rows.find((row) => encodeURIComponent(row.name) === name);
  if (!row?.down.length) return null;
  return {
    alerts: row.health.alerts,
    repair: () => fetchJson(`${cluster}/repair`, { method: "POST", headers }),
  };
}
