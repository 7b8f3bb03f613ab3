// The HTML parts of panels. They change only where their data has changed, so that a selection of text remains.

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

function setText(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

// Turns {column: values} into one object for each row.
function rowsOf(columns = {}) {
  const names = Object.keys(columns);
  return (columns[names[0]] ?? []).map((_, row) => Object.fromEntries(names.map((name) => [name, columns[name][row]])));
}

const shownRows = new WeakMap();

// Gives the element one child for each row, unless it shows these rows already.
function showRows(element, rows, makeChild) {
  const text = JSON.stringify(rows);
  if (shownRows.get(element) === text) return;
  shownRows.set(element, text);
  element.replaceChildren(...rows.map(makeChild));
}

// Gives the element these children. A child in the right place is not moved, so it keeps the focus.
function arrange(element, children) {
  const kept = new Set(children);
  for (const child of [...element.children]) if (!kept.has(child)) child.remove();
  children.forEach((child, index) => {
    const present = element.children[index] ?? null;
    if (present !== child) element.insertBefore(child, present);
  });
}

// Calls `action` after a click or the Enter key.
function onActivate(element, action) {
  element.tabIndex = 0;
  element.onclick = () => {
    if (getSelection().isCollapsed) action(); // otherwise, the user has just selected text
  };
  element.onkeydown = (event) => {
    if (event.key === "Enter") action();
  };
}

function swatch({ color, title = "" }) {
  const element = make("i", { title });
  element.style.background = color;
  return element;
}

// A number with its label: one row of the source "values".
class Value {
  constructor({ key }) {
    this.label = make("span");
    this.dots = make("span", { class: "rustray-dots" });
    this.text = make("b", { "data-rustray-value": key });
    this.details = make("small");
    const caption = make("span", { class: "rustray-label" }, this.label, this.dots);
    this.element = make("span", { class: "rustray-value" }, caption, " ", this.text, " ", this.details);
  }

  update({ label, text, details, number }, dots) {
    setText(this.label, label);
    setText(this.text, text);
    setText(this.details, details);
    this.details.title = details;
    this.text.dataset.rustrayNumber = number ?? "";
    showRows(this.dots, dots, swatch);
  }
}

// A run or an error: see `ListRow` in `panel_tables.py`.
class ListRow {
  constructor(onOpen) {
    this.texts = {
      state: make("span", { class: "rustray-state" }),
      name: make("b"),
      code: make("code"),
      origin: make("small"),
      details: make("span"),
      time: make("small"),
      text: make("div", { class: "rustray-text" }),
    };
    const { state, name, code, origin, details, time, text } = this.texts;
    this.bar = make("div", { class: "rustray-bar" });
    this.element = make("div", { class: "rustray-row" }, state, make("span", {}, name, code, origin), this.bar, details, time, text);
    if (onOpen) onActivate(this.element, onOpen);
  }

  update(row, parts) {
    for (const [column, element] of Object.entries(this.texts)) setText(element, row[column]);
    this.element.title = `${row.name} · ${row.origin}\n${row.details}`;
    this.element.dataset.state = row.state;
    this.element.style.setProperty("--color", row.color);
    const stops = parts.map((part) => `${part.color} ${100 * part.left}% ${100 * part.right}%`);
    this.bar.style.background = stops.length ? `linear-gradient(90deg, ${stops}, var(--line) 0)` : "";
  }
}

// Shows the sources "rows" and "parts" in `element`. A click on a row calls `onOpen(target)`.
class List {
  constructor(element, onOpen) {
    this.element = element;
    this.onOpen = onOpen;
    this.rows = new Map();
    element.classList.add("rustray-list");
  }

  update(table) {
    const parts = rowsOf(table.parts);
    const earlier = this.rows;
    this.rows = new Map();
    for (const row of rowsOf(table.rows)) {
      const key = `${row.target || row.name} ${row.origin}`;
      const shown = earlier.get(key) ?? new ListRow(row.target && (() => this.onOpen(row.target)));
      shown.update(row, parts.filter((part) => part.y === row.y));
      this.rows.set(key, shown);
    }
    arrange(this.element, [...this.rows.values()].map((row) => row.element));
  }
}

// Shows the source "cells" in `element`.
class TextTable {
  constructor(element) {
    this.headings = make("tr");
    this.body = make("tbody");
    element.append(make("table", {}, make("thead", {}, this.headings), this.body));
    element.classList.add("rustray-table");
  }

  update(cells) {
    showRows(this.headings, Object.keys(cells), (heading) => make("th", {}, heading));
    showRows(this.body, rowsOf(cells), (row) => make("tr", {}, ...Object.values(row).map((text) => make("td", {}, text))));
  }
}
