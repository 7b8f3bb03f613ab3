// One panel: its values, its Bokeh plots or its list, and the details of a click. `panel_tables.py` describes its table.

const SPANS = {
  "": { label: "2 min", seconds: 120 },
  hour: { label: "1 hour", seconds: 3600 },
  day: { label: "1 day", seconds: 86400 },
};
const TICK_MINUTES = [2, 5, 10, 20, 30, 60, 120, 180, 240, 360, 480];
const SHORTEST_HISTORY_S = 300;
const RECENT_LABELS = new Map([[-120, "−2 min"], [-60, "−1 min"], [0, "now"]]);
const LANE_LABEL_PX = 12;
const ACTIVE_STATES = ["waiting", "running", "alive"];

// Returns the browser's time of day. `ago` is in seconds, and negative.
function timeOfDay(ago) {
  return new Date(Date.now() + 1000 * ago).toTimeString().slice(0, 5);
}

// Returns up to three round times of day in the last `seconds`, by their positions.
function timeLabels(seconds) {
  const tickSeconds = 60 * TICK_MINUTES.find((minutes) => 3 * 60 * minutes >= seconds);
  const localSeconds = Math.floor(Date.now() / 1000) - 60 * new Date().getTimezoneOffset();
  const labels = new Map();
  for (let ago = -(localSeconds % tickSeconds); ago > -seconds; ago -= tickSeconds) labels.set(ago, timeOfDay(ago));
  return labels;
}

// Returns the table of runs or tasks for a page that gets no new data. An active run keeps only its first count.
function outdated(table) {
  if (!table.rows) return { ...table, values: {} };
  const isActive = table.rows.state.map((state) => ACTIVE_STATES.includes(state));
  const state = table.rows.state.map((text, row) => (isActive[row] ? "unknown" : text));
  const details = table.rows.details.map((text, row) => (isActive[row] ? text.split(", ")[0] : text));
  return { ...table, rows: { ...table.rows, state, details }, values: {} };
}

class Panel {
  drawing; // the promise of `draw`
  list; // created with the first rows
  isOutdated = false;

  constructor(item, options) {
    this.item = item;
    this.options = options;
    this.values = new Map();
    this.plots = []; // {element, views}
    this.charts = new Map(); // by the key of their value
    this.models = [];
    this.details = make("div", { class: "rustray-details", role: "region", "aria-label": "Details" });
    this.valuesElement = make("span", { class: "rustray-values" });
    this.legend = make("div", { class: "rustray-legend" });
    this.note = make("div", { class: "rustray-note" });
    this.body = make("div", { class: "rustray-body" });
    this.header = make("header", {}, make("h2", {}, item.title), this.valuesElement);
    const parts = [this.header, make("div", { class: "rustray-hint" }, item.hint), this.body, this.legend, this.note, this.details];
    this.element = make("section", { "data-rustray-panel": item.name }, ...parts);
  }

  // Draws the plots at the first call. The panel must be visible.
  draw(Bokeh) {
    return (this.drawing ??= this.embed(Bokeh));
  }

  async embed(Bokeh) {
    for (const [key, figure] of Object.entries(this.item.figures)) {
      const element = make("div", { class: "rustray-figure" });
      if (key) this.charts.set(key, make("div", { class: "rustray-chart" }, element));
      this.body.append(this.charts.get(key) ?? element);
      await this.addPlot(Bokeh, figure, element);
    }
    const tagged = (tag) => this.models.filter((model) => model.tags?.[0]?.[tag]);
    this.stream = tagged("span")[0];
    this.rowPlots = tagged("rows");
    if (this.rowPlots.length) {
      this.resizeObserver = new ResizeObserver(() => this.render());
      this.resizeObserver.observe(this.body);
    }
    if (this.charts.size) this.addSpanButtons();
    if (this.stream) this.addPauseButton();
    this.isDrawn = true;
  }

  // Draws one figure, and resolves to its Bokeh document.
  async addPlot(Bokeh, figure, element) {
    const views = await Bokeh.embed.embed_item(figure, element);
    const { model } = views.roots[0];
    const models = [...model.document.all_models];
    element.classList.toggle("rustray-stretched", model.sizing_mode === "stretch_both");
    this.plots.push({ element, views });
    this.models.push(...models);
    for (const source of models.filter((model) => model.data?.target)) {
      source.selected.properties.indices.change.connect(() => {
        const target = source.data.target[source.selected.indices[0]];
        if (source.selected.indices.length) source.selected.indices = [];
        if (target) this.open(target);
      });
    }
    return model.document;
  }

  open(target) {
    this.showDetails(target);
  }

  named(name) {
    return this.models.filter((model) => model.name === name);
  }

  addSpanButtons() {
    this.body.classList.add("rustray-charts");
    const choose = (name) => {
      this.chosenSpan = name;
      this.render();
    };
    this.spanButtons = new Map(Object.entries(SPANS).map(([name, { label }]) => [name, button(label, () => choose(name))]));
    this.header.append(make("span", { class: "rustray-controls" }, ...this.spanButtons.values()));
  }

  addPauseButton() {
    this.pause = button("Pause", () => this.setPaused(!this.isPaused));
    const hint = "Click a task for its details. Drag across a time to pause and zoom in.";
    this.header.append(make("span", { class: "rustray-controls", title: hint }, this.pause));
    // Zooming pauses the stream, because the tasks would leave the chosen time.
    this.stream.x_range.change.connect(() => this.isResetting || this.isPaused || this.setPaused(true));
  }

  setPaused(isPaused) {
    this.isPaused = isPaused;
    this.pause.textContent = isPaused ? "Resume" : "Pause";
    if (!isPaused) this.showWholeStream();
  }

  // The table chooses the span, so that it fits the length of the tasks. In an idle cluster, it ends in the past.
  showWholeStream() {
    this.isResetting = true;
    const { span, end } = this.stream.tags[0];
    this.stream.x_range.setv({ start: end - span, end });
    this.isResetting = false;
  }

  async showDetails(target) {
    const text = make("div", {}, "Loading …");
    const close = button("Close", () => this.details.replaceChildren());
    this.options.onDetails();
    this.details.replaceChildren(close, button("Refresh", () => this.showDetails(target)), text);
    await this.loadDetails(text, target);
    this.details.scrollIntoView({ block: "nearest" });
  }

  async loadDetails(element, target) {
    try {
      element.innerHTML = await this.options.details(target);
    } catch (error) {
      element.textContent = `No details: ${error.message}`;
    }
  }

  setTextColor(color, secondaryColor) {
    if (!this.isDrawn || color === this.color) return;
    this.color = color;
    for (const model of this.models) {
      if (model.tags?.includes("text")) model.text_color = { value: color };
      else if (model.type === "Title") model.text_color = secondaryColor;
      else if ("major_label_text_color" in model) model.major_label_text_color = secondaryColor;
    }
  }

  update(table) {
    this.table = table;
    // A slow browser leaves out tables instead of falling behind.
    cancelAnimationFrame(this.frame);
    this.frame = requestAnimationFrame(() => this.render());
  }

  setOutdated(isOutdated) {
    if (isOutdated === this.isOutdated) return;
    this.isOutdated = isOutdated;
    this.render();
  }

  render() {
    if (!this.table || !this.isDrawn || this.element.hidden || this.isPaused) return;
    let table = this.charts.size ? this.showSpan() : this.table;
    if (this.isOutdated) table = outdated(table);
    const { values, dots, legend, note, set, ...columns } = table;
    this.setValues(rowsOf(values), rowsOf(dots));
    showRows(this.legend, rowsOf(legend), (row) => make("span", { "data-label": row.label }, swatch(row), row.label));
    setText(this.note, note.text[0] ?? "");
    this.element.toggleAttribute("data-rustray-empty", note.text.length > 0);
    for (const [name, properties] of Object.entries(set ?? {})) {
      for (const model of this.named(name)) model.setv(properties);
    }
    if (this.stream) {
      this.showWholeStream();
      this.fitLanes();
    }
    if (this.plots.length) this.setColumns(columns);
    else if (table.nodes) (this.list ??= new NodeTable(this)).update(table);
    else if (table.events) showRows(this.body, rowsOf(table.events), eventRow);
    else if (table.cells) (this.list ??= new TextTable(this.body)).update(table.cells);
    else if (table.rows) (this.list ??= new List(this.body, (target) => this.showDetails(target))).update(table);
  }

  // Sets the time axes for the span that the user has chosen, or else the default one. Returns the table of that span.
  showSpan() {
    const name = this.chosenSpan ?? this.table.default_span.name[0];
    for (const [other, element] of this.spanButtons) element.setAttribute("aria-pressed", other === name);
    const table = { ...this.table, ...this.table.spans[name] };
    // The history of a young cluster fills the charts too.
    const recorded = Math.max(SHORTEST_HISTORY_S, -(table.buckets.left[0] ?? 0));
    const seconds = Math.min(SPANS[name].seconds, recorded);
    const labels = name ? timeLabels(seconds) : RECENT_LABELS;
    for (const { views } of this.plots) {
      const plot = views.roots[0].model;
      const [axis] = plot.below;
      plot.x_range.start = -seconds;
      axis.ticker.ticks = [...labels.keys()];
      axis.major_label_overrides = labels;
    }
    return { ...table, buckets: { ...table.buckets, clock: table.buckets.left.map(timeOfDay) } };
  }

  // The stream has its height from the page. Its lanes have no labels if these would overlap.
  fitLanes() {
    const lanes = this.stream.y_range.factors.length;
    this.body.style.setProperty("--lanes", lanes);
    this.stream.left[0].visible = this.body.clientHeight >= (lanes + 2) * LANE_LABEL_PX;
  }

  setValues(rows, dots) {
    for (const row of rows) {
      if (!this.values.has(row.key)) {
        const value = new Value(row);
        this.values.set(row.key, value);
        if (this.charts.has(row.key)) this.charts.get(row.key).prepend(value.element);
        else this.valuesElement.append(value.element);
      }
      this.values.get(row.key).update(row, dots.filter((dot) => dot.key === row.key));
    }
    const keys = new Set(rows.map((row) => row.key));
    for (const [key, { element }] of this.values) element.hidden = !keys.has(key);
    for (const [key, element] of this.charts) element.hidden = !keys.has(key);
  }

  setColumns(columns) {
    if (columns.marks) columns.marks = { ...columns.marks, clock: columns.marks.time.map(clockText) };
    for (const [name, data] of Object.entries(columns)) {
      for (const source of this.named(name)) source.data = this.shortenNames(name, data);
    }
  }

  // The details at the right of a row have priority over the name at the left.
  shortenNames(source, data) {
    const width = this.rowPlots.find((plot) => plot.tags[0].rows === source)?.inner_width;
    if (!width) return data;
    const fit = (name, row) => shorten(name, width - textWidth(data.details[row]) - 12, Boolean(data.whole_name));
    return { ...data, name: data.name.map(fit) };
  }

  remove() {
    cancelAnimationFrame(this.frame);
    this.resizeObserver?.disconnect();
    for (const { views } of this.plots) views.clear();
  }
}
