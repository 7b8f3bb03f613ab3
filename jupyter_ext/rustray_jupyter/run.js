// The script of the page of a run. It asks the server every two seconds while the page is visible.
// The server has escaped all text of the user in the fields that end with "_html". Other texts are set as text.

export {}; // this is a module, so it may use `await` at its top level

const config = JSON.parse(document.getElementById("config").textContent);
const INTERVAL_MS = 2000;
const REQUEST_TIMEOUT_MS = 30000;
const CHAR_PX = 7;

document.querySelector("main").innerHTML = `
<style>
  main { font: 14px / 1.5 system-ui, sans-serif; }
  header { display: flex; gap: 16px; align-items: start; justify-content: space-between; }
  summary { cursor: pointer; }
  pre { margin: .3em 0 .5em 1em; white-space: pre-wrap; }
  table { border-collapse: collapse; }
  td, th { padding: 2px 14px 2px 0; text-align: left; }
  label { margin-right: 1em; }
  #problem { color: #d55e2e; }
  #running, #results, details { margin-top: .6em; }
</style>
<p id="problem" role="alert" hidden></p>
<header><div id="title"></div><button id="stop" hidden>Stop</button></header>
<table id="running" aria-label="Running"></table>
<section id="results" hidden>
  <div id="choices"><label>Plot <select id="y"></select></label><label>against <select id="x"></select></label></div>
  <div id="plots"></div>
  <small id="notes"></small>
  <details id="times"><summary>Time and memory, the slowest first</summary><div id="table"></div></details>
</section>
<details id="cell" hidden><summary>The code</summary><div id="code"></div></details>
<div id="body" style="margin-top: .6em"></div>`;

/** @type {(id: string) => any} */
const part = (id) => document.getElementById(id);
const shownHtml = new Map();
const choice = { x: "", y: "" };
let drawing = "";
let views = null;

async function request(method, path, query = {}) {
  const search = new URLSearchParams({ cluster: config.cluster, ...query });
  const response = await fetch(`${config.root}/api/runs/${config.id}${path}?${search}`, {
    method,
    headers: { "X-XSRFToken": config.xsrf },
    signal: AbortSignal.timeout(REQUEST_TIMEOUT_MS),
  }).catch(() => {
    throw new Error("The Jupyter server does not respond.");
  });
  if (response.status === 403) throw new Error("You are logged out. Reload this page to log in.");
  const answer = await response.json().catch(() => null);
  if (!response.ok) throw new Error(answer?.message ?? `The server has returned the error ${response.status}.`);
  return answer;
}

function showProblem(error) {
  part("problem").textContent = error?.message ?? "";
  part("problem").hidden = !error;
}

// New output must not close what the user reads, or remove a selection that the user wants to copy.
function setHtml(id, html) {
  const element = part(id);
  const selection = getSelection();
  const isSelecting = selection && !selection.isCollapsed && element.contains(selection.anchorNode);
  if (shownHtml.get(id) === html || isSelecting) return;
  const sections = () => [...element.querySelectorAll("details")];
  const title = (section) => section.firstElementChild?.textContent;
  const wasOpen = new Map(sections().map((section) => [title(section), section.open]));
  element.innerHTML = html;
  shownHtml.set(id, html);
  for (const section of sections()) section.open = wasOpen.get(title(section)) ?? section.open;
}

// A frame of JupyterLab cannot open a dialog, so the button itself asks.
function confirmTwice(button, question, action) {
  const label = button.textContent;
  button.onblur = () => (button.textContent = label);
  button.onclick = () => {
    const isConfirmed = button.textContent === question;
    button.textContent = isConfirmed ? label : question;
    if (!isConfirmed) return;
    button.disabled = true;
    action().catch((error) => {
      button.disabled = false;
      showProblem(error);
    });
  };
}

// A row stays while its element runs. Otherwise an update could move another button under the pointer.
function showRunning(running) {
  const table = part("running");
  const rows = new Map([...table.rows].map((row) => [Number(row.dataset.element), row]));
  for (const { element, name, text } of running) {
    let row = rows.get(element);
    rows.delete(element);
    if (!row) {
      row = table.insertRow();
      row.dataset.element = element;
      const button = row.insertCell().appendChild(document.createElement("button"));
      button.textContent = "Skip";
      button.title = "Stop only this input. Resume repeats it.";
      confirmTwice(button, "Really skip?", () => request("POST", "/skip", { element }));
      row.insertCell().textContent = name;
      row.insertCell();
    }
    row.cells[2].textContent = text;
  }
  for (const row of rows.values()) row.remove();
}

function showChoices(id, names, chosen) {
  const select = part(id);
  if (JSON.stringify([...select.options].map((option) => option.value)) !== JSON.stringify(names)) {
    select.replaceChildren(...names.map((name) => new Option(name, name)));
  }
  if (select.value !== chosen) select.value = chosen;
}

// Return as much of each bar's name as fits into it, at the present width and zoom. "rate=0.1" may become "0.1".
function barLabels(bars) {
  const { inner_width, x_range } = Bokeh.documents.at(-1).get_model_by_name("timeline");
  const shownSeconds = x_range.have_updated_interactively ? x_range.end - x_range.start : Math.max(...bars.end);
  return bars.input.map((name, at) => {
    const room = (inner_width * (bars.end[at] - bars.start[at])) / shownSeconds;
    return [name, name.split("=").at(-1)].find((text) => CHAR_PX * text.length < room) ?? "";
  });
}

async function showResults(results) {
  part("results").hidden = !results;
  if (!results) return;
  const { bars } = results.sources; // a cell has only its curves
  part("choices").hidden = part("times").hidden = !bars;
  showChoices("x", results.choices, results.x);
  showChoices("y", results.choices, results.y);
  setHtml("notes", results.notes_html);
  setHtml("table", results.table_html);
  if (results.figures) {
    for (const view of views?.roots ?? []) view.remove();
    Bokeh.documents.length = 0;
    views = await Bokeh.embed.embed_item(results.figures, part("plots"));
    drawing = results.drawing;
  }
  if (bars) bars.label = barLabels(bars);
  for (const [name, columns] of Object.entries(results.sources)) {
    // JSON has no NaN, and Bokeh would draw null as 0.
    const entries = Object.entries(columns).map(([key, cells]) => [key, cells.map((cell) => cell ?? NaN)]);
    Bokeh.documents.at(-1).get_model_by_name(name).data = Object.fromEntries(entries);
  }
}

async function update() {
  const run = await request("GET", "/page", { ...choice, drawing });
  setHtml("title", run.title_html);
  setHtml("body", run.body_html);
  setHtml("code", run.code_html);
  part("cell").hidden = !run.code_html;
  part("stop").hidden = !run.can_stop;
  showRunning(run.running);
  await showResults(run.results);
}

// In a tab of JupyterLab, the page follows its theme.
function followTheme() {
  const isLight = frameElement?.ownerDocument.body.dataset.jpThemeLight;
  if (isLight) document.documentElement.style.colorScheme = isLight === "true" ? "light" : "dark";
}

let wake = (_value) => {};
let hasChosen = false;
for (const id of ["x", "y"]) {
  part(id).onchange = () => {
    choice[id] = part(id).value;
    hasChosen = true;
    wake();
  };
}
confirmTwice(part("stop"), "Really stop?", () => request("DELETE", ""));

for (;;) {
  followTheme();
  hasChosen = false;
  const isVisible = !document.hidden && (frameElement?.getClientRects().length ?? 1) > 0;
  if (isVisible) await update().then(() => showProblem(null), showProblem);
  if (hasChosen) continue;
  await new Promise((resolve) => {
    wake = resolve;
    setTimeout(resolve, isVisible ? INTERVAL_MS : 200);
  });
}
