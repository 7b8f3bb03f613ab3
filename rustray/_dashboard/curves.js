// The panel "curves". It has a plot for each name of a list, so it draws its figures when their data arrives.

class CurvesPanel extends Panel {
  curves = new Map(); // by name: {element, scale, document}

  async embed(Bokeh) {
    this.Bokeh = Bokeh;
    this.body.before(this.legend);
    this.isDrawn = true;
  }

  render() {
    if (!this.table || !this.isDrawn || this.element.hidden) return;
    const { legend, note, plots } = this.table;
    setText(this.note, note.text[0] ?? "");
    showRows(this.legend, rowsOf(legend), (row) => {
      const element = make("span", { "data-label": row.cell }, swatch(row), row.cell, " ", make("small", {}, row.state));
      onActivate(element, () => this.open(row.target));
      return element;
    });
    const earlier = this.curves;
    this.curves = new Map();
    for (const { name, scale } of rowsOf(plots)) {
      const known = earlier.get(name);
      this.curves.set(name, known?.scale === scale ? known : { name, scale, element: make("div", { "data-rustray-curve": name }) });
    }
    for (const [name, curve] of earlier) if (this.curves.get(name) !== curve) this.removeCurve(curve);
    arrange(this.body, [...this.curves.values()].map((curve) => curve.element));
    for (const curve of this.curves.values()) {
      if (curve.document) this.setLines(curve);
      else curve.drawing ??= this.drawCurve(curve);
    }
  }

  async drawCurve(curve) {
    curve.figure = make("div", { class: "rustray-figure" });
    curve.element.append(make("b", {}, curve.name), curve.figure);
    curve.document = await this.addPlot(this.Bokeh, structuredClone(this.item.figures[curve.scale]), curve.figure);
    this.color = undefined; // the next update sets the text colour of the new plot
    this.setLines(curve);
  }

  async removeCurve(curve) {
    await curve.drawing;
    this.plots.find((plot) => plot.element === curve.figure).views.clear();
    this.plots = this.plots.filter((plot) => plot.element !== curve.figure);
    this.models = this.models.filter((model) => model.document !== curve.document);
  }

  setLines(curve) {
    // JSON has no NaN, and Bokeh would draw null as 0.
    const withNaN = (cell) => (Array.isArray(cell) ? cell.map(withNaN) : (cell ?? NaN));
    const sources = ["lines", "gaps"].map((source) => {
      const { name, ...columns } = this.table[source];
      const own = (cells) => withNaN(cells.filter((_, row) => name[row] === curve.name));
      return [source, Object.fromEntries(Object.entries(columns).map(([key, cells]) => [key, own(cells)]))];
    });
    const text = JSON.stringify(sources);
    if (text === curve.shown) return;
    curve.shown = text;
    for (const [source, data] of sources) curve.document.get_model_by_name(source).data = data;
  }

  // JupyterLab opens the page of the run in a tab, and cancels the event. The dashboard may be in one of its frames.
  open(target) {
    const id = target.split(":")[1];
    const event = new CustomEvent("rustray-open-run", { detail: id, cancelable: true });
    if (!(frameElement?.ownerDocument ?? document).dispatchEvent(event)) return;
    if (this.options.runUrl) window.open(this.options.runUrl(id), "_blank");
    else this.showDetails(target);
  }
}
