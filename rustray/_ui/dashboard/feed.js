// Draws panels in a web page or notebook, and updates them with the tables of `rustray.dashboard`.
//
// A message is {panel: {source: columns}}. "values", "legend", "note" and "set" are not sources of the plot: see
// `columns.py`. A click on a row of a source with the column "target" shows its details. Tests and scripts can use these
// attributes:
//
// - data-rustray-panel: the name of a panel
// - data-rustray-value: the key of a value above a plot. data-rustray-number is the value as a plain number.
// - data-rustray-state: "connecting", "live", "reconnecting" or "ended". The element around all panels has it.

const STYLE = `
.rustray-panels { display: grid; gap: 20px 28px; padding: 2px 4px; align-items: start; font: 13px/1.4 system-ui, sans-serif;
  grid-template-columns: repeat(auto-fit, minmax(min(100%, 520px), 1fr)); }
.rustray-status { grid-column: 1 / -1; min-height: 1.4em; opacity: .75; }
.rustray-status:empty { display: none; }
.rustray-panels[data-rustray-state=reconnecting] section, .rustray-panels[data-rustray-state=ended] section { opacity: .5; }
.rustray-panels section { position: relative; min-width: 0; }
.rustray-panels header { display: flex; flex-wrap: wrap; align-items: baseline; gap: 2px 16px; margin-bottom: 6px; }
.rustray-panels h2 { font: 600 14px/1.4 system-ui, sans-serif; margin: 0; flex: 1 0 100%; }
.rustray-panels header b { font-weight: 600; font-variant-numeric: tabular-nums; }
.rustray-panels header small { font-size: 11px; opacity: .7; }
.rustray-panels header span { white-space: nowrap; }
.rustray-legend { display: flex; flex-wrap: wrap; gap: 2px 12px; font-size: 11px; opacity: .85; margin: 0 0 4px; }
.rustray-legend:empty { display: none; }
.rustray-legend span { white-space: nowrap; }
.rustray-legend i { display: inline-block; width: 9px; height: 9px; border-radius: 2px; margin-right: 4px; }
.rustray-note { margin: 20px 0; text-align: center; opacity: .7; }
.rustray-note:empty { display: none; }
.rustray-panels button { font: inherit; color: inherit; background: none; border: 1px solid #8f959b80; border-radius: 4px;
  padding: 0 8px; cursor: pointer; }
.rustray-panels header button { position: absolute; top: 0; right: 0; }
.rustray-details { margin-top: 8px; padding: 8px 10px; border: 1px solid #8f959b80; border-radius: 4px; overflow: auto; }
.rustray-details:empty { display: none; }
.rustray-details button { float: right; margin: 0 0 4px 6px; }
.rustray-panels section[data-rustray-empty] :is(.rustray-figure, .rustray-legend) { height: 0; margin: 0; overflow: hidden; visibility: hidden; }
`;

function make(kind, attributes = {}, ...children) {
  const element = document.createElement(kind);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...children);
  return element;
}

function button(text, onclick) {
  return Object.assign(make("button", {}, text), { onclick });
}

const canvas = document.createElement("canvas").getContext("2d");
canvas.font = "12px system-ui, sans-serif";

function textWidth(text) {
  return canvas.measureText(text).width;
}

// Removes leading or trailing characters until the name fits, but keeps at least four.
function shorten(name, width, cutsEnd = false) {
  if (textWidth(name) <= width) return name;
  const without = (count) => (cutsEnd ? `${name.slice(0, -count)}…` : `…${name.slice(count)}`);
  let count = 1;
  while (count < name.length - 4 && textWidth(without(count)) > width) count++;
  return without(count);
}

class Panel {
  constructor(item, options) {
    this.item = item;
    this.options = options;
    this.details = make("div", { class: "rustray-details", role: "region", "aria-label": "Details" });
    this.values = make("span", { class: "rustray-values", style: "display: contents" });
    this.legend = make("p", { class: "rustray-legend" });
    this.note = make("p", { class: "rustray-note" });
    this.figure = make("div", { class: "rustray-figure" });
    this.header = make("header", {}, make("h2", {}, item.title), this.values);
    const parts = [this.header, this.legend, this.figure, this.note, this.details];
    this.element = make("section", { "data-rustray-panel": item.name }, ...parts);
  }

  async draw(Bokeh) {
    this.views = await Bokeh.embed.embed_item(this.item.figure, this.figure);
    this.document = this.views.roots[0].model.document;
    const tagged = (tag) => [...this.document.all_models].filter((model) => model.tags?.[0]?.[tag]);
    [this.tilePlot] = tagged("tile");
    this.rowPlots = tagged("rows");
    this.resizeObserver = new ResizeObserver(() => this.columns && this.setColumns(this.columns));
    if (this.tilePlot || this.rowPlots.length) this.resizeObserver.observe(this.figure);
    for (const source of this.document.all_models) {
      if (!source.data?.target) continue;
      source.selected.properties.indices.change.connect(() => {
        const target = source.data.target[source.selected.indices[0]];
        if (source.selected.indices.length) source.selected.indices = [];
        if (target) this.showDetails(target);
      });
    }
    [this.stream] = tagged("span");
    if (!this.stream) return;
    this.pause = this.header.appendChild(button("Pause", () => this.setPaused(!this.isPaused)));
    // Zooming pauses the stream, because the tasks would leave the chosen time.
    this.stream.x_range.change.connect(() => this.isResetting || this.isPaused || this.setPaused(true));
  }

  setPaused(isPaused) {
    this.isPaused = isPaused;
    this.pause.textContent = isPaused ? "Resume" : "Pause";
    if (isPaused) return;
    this.isResetting = true;
    this.stream.x_range.setv({ start: -this.stream.tags[0].span, end: 0 });
    this.isResetting = false;
  }

  async showDetails(target) {
    const text = make("div", {}, "Loading …");
    const close = button("Close", () => {
      this.details.replaceChildren();
      this.fillWindow();
    });
    this.details.replaceChildren(close, button("Refresh", () => this.showDetails(target)), text);
    try {
      text.innerHTML = await this.options.details(target);
    } catch (error) {
      text.textContent = `No details: ${error.message}`;
    }
    this.fillWindow();
    this.details.scrollIntoView({ block: "nearest" });
  }

  // Gives the task stream the space that the details leave, up to twice the height of each lane.
  fillWindow() {
    if (!this.stream || !this.options.fillsWindow) return;
    const space = innerHeight - this.figure.getBoundingClientRect().top - scrollY - 24;
    const least = this.leastHeight ?? 0;
    const most = least + 20 * this.stream.y_range.factors.length;
    this.stream.height = Math.floor(Math.max(least, Math.min(most, space - this.details.offsetHeight)));
  }

  setTextColor(color, secondaryColor) {
    for (const model of this.document.all_models) {
      if (model.tags?.includes("text")) model.text_color = { value: color };
      else if (model.type === "Title") model.text_color = secondaryColor;
      else if ("major_label_text_color" in model) model.major_label_text_color = secondaryColor;
    }
  }

  update(table) {
    if (this.isPaused) return this.fillWindow();
    const { values, legend, note, set, ...columns } = table;
    this.setValues(values);
    this.setLegend(legend);
    this.note.textContent = note?.text[0] ?? "";
    this.element.toggleAttribute("data-rustray-empty", Boolean(note?.text.length));
    for (const [name, properties] of Object.entries(set ?? {})) {
      const model = this.document.get_model_by_name(name);
      if (model && model === this.stream && this.options.fillsWindow) this.leastHeight = properties.height;
      else model?.setv(properties);
    }
    this.fillWindow();
    this.columns = columns;
    this.setColumns(columns);
  }

  setColumns(columns) {
    const placed = this.tilePlot ? this.placeTiles(columns) : columns;
    for (const [name, data] of Object.entries(placed)) {
      const source = this.document.get_model_by_name(name);
      if (source) source.data = this.shortenNames(name, data);
    }
  }

  // The details at the right of a row have priority over the name at the left.
  shortenNames(source, data) {
    const width = this.rowPlots.find((plot) => plot.tags[0].rows === source)?.inner_width;
    if (!width) return data;
    const fit = (name, row) => shorten(name, width - textWidth(data.details[row]) - 12, Boolean(data.whole_name));
    return { ...data, name: data.name.map(fit) };
  }

  // Moves the tiles from the origin into a grid with as many columns as fit.
  placeTiles(columns) {
    const [minWidth, height] = this.tilePlot.tags[0].tile;
    const across = Math.max(1, Math.floor(this.figure.clientWidth / minWidth));
    const down = Math.max(1, Math.ceil(columns.tiles.tile.length / across));
    this.tilePlot.x_range.end = across;
    this.tilePlot.y_range.start = down;
    this.tilePlot.height = down * height;
    const move = (data, name, offset) =>
      data[name] ? { [name]: data[name].map((value, row) => value + offset(data.tile[row])) } : {};
    const place = (data) => ({
      ...data,
      ...Object.assign({}, ...["x", "left", "right"].map((name) => move(data, name, (tile) => tile % across))),
      ...move(data, "y", (tile) => Math.floor(tile / across)),
    });
    return Object.fromEntries(Object.entries(columns).map(([name, data]) => [name, place(data)]));
  }

  setValues(values) {
    const spans = this.values.childNodes;
    values.key.forEach((key, row) => {
      if (spans[row]?.dataset.key !== key) {
        const text = make("b", { "data-rustray-value": key });
        const span = make("span", { "data-key": key }, `${values.label[row]} `, text, " ", make("small"));
        spans[row] ? spans[row].replaceWith(span) : this.values.append(span);
      }
      const [, text, , details] = spans[row].childNodes;
      text.textContent = values.text[row];
      text.dataset.rustrayNumber = values.number[row] ?? "";
      details.textContent = values.details[row];
    });
    while (spans.length > values.key.length) spans[spans.length - 1].remove();
  }

  setLegend(legend) {
    const text = JSON.stringify(legend ?? {});
    if (text === this.legend.dataset.shown) return;
    this.legend.dataset.shown = text;
    this.legend.replaceChildren(
      ...(legend?.label ?? []).map((label, row) => {
        const swatch = make("i");
        swatch.style.background = legend.color[row];
        return make("span", {}, swatch, label);
      }),
    );
  }
}

class Panels {
  // `items`: [{name, title, figure}] from `rustray._ui.dashboard.plots.items`.
  // `options.details(target)` resolves to the HTML for a click. `options.fillsWindow`: the page has nothing else.
  static async show(Bokeh, items, root, options) {
    const tree = root.getRootNode(); // marimo puts a widget into a shadow tree, where styles of the page do not apply
    if (!tree.querySelector("#rustray-style")) (tree.head ?? tree).append(make("style", { id: "rustray-style" }, STYLE));
    const panels = new Panels();
    panels.status = make("div", { class: "rustray-status", role: "status" });
    panels.all = new Map(items.map((item) => [item.name, new Panel(item, options)]));
    const sections = [...panels.all.values()].map((panel) => panel.element);
    panels.element = make("div", { class: "rustray-panels" }, panels.status, ...sections);
    root.append(panels.element);
    panels.setState("connecting", "Connecting …");
    for (const panel of panels.all.values()) await panel.draw(Bokeh);
    panels.updateTextColor();
    return panels;
  }

  update(message) {
    this.updateTextColor();
    for (const [name, table] of Object.entries(message)) this.all.get(name)?.update(table);
    this.setState("live", "");
  }

  // Returns the panels as HTML, with images in place of the plots.
  picture() {
    const copy = this.element.cloneNode(true);
    const figures = copy.querySelectorAll(".rustray-figure");
    [...this.all.values()].forEach((panel, index) => {
      const { canvas } = panel.views.roots[0].export("png");
      figures[index].replaceChildren(make("img", { src: canvas.toDataURL("image/webp"), style: "max-width: 100%" }));
    });
    for (const element of copy.querySelectorAll("button")) element.remove();
    delete copy.dataset.rustrayState;
    return `<style>${STYLE}</style>${copy.outerHTML}`;
  }

  setState(state, text) {
    this.element.dataset.rustrayState = state;
    this.status.textContent = text;
  }

  // The text colour of the page changes with its theme.
  updateTextColor() {
    const color = getComputedStyle(this.element).color;
    if (!color || color === this.color) return; // an element outside the page has no colour
    this.color = color;
    // A page may use any colour space, but Bokeh needs RGB. A painted pixel converts the colour.
    canvas.clearRect(0, 0, 1, 1);
    canvas.fillStyle = color;
    canvas.fillRect(0, 0, 1, 1);
    const [red, green, blue, alpha] = canvas.getImageData(0, 0, 1, 1).data;
    const rgba = (opacity) => `rgba(${red}, ${green}, ${blue}, ${opacity})`;
    for (const panel of this.all.values()) panel.setTextColor(rgba(alpha / 255), rgba(0.7));
  }

  remove() {
    for (const panel of this.all.values()) {
      panel.resizeObserver.disconnect();
      panel.views.clear();
    }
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

// Asks the Jupyter server for the HTML of a target. `cluster` is the URL of the cluster in the REST API.
async function fetchDetails(cluster, target, headers) {
  const response = await fetch(`${cluster}/details?${new URLSearchParams({ target })}`, { headers });
  const answer = await response.json();
  if (!response.ok) throw new Error(answer.message);
  return answer.html;
}
