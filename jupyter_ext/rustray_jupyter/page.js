// The script of a dashboard page, which also contains `feed.js`. It draws the panels that came with the page, and
// updates them over a WebSocket while the page is visible. In a JupyterLab tab, the page has no URL of its own. Relative
// URLs then start from JupyterLab's URL.

export {}; // this is a module, so it may use `await` at its top level

const config = JSON.parse(document.getElementById("config").textContent);
const RETRY_MS = [500, 1000, 2000, 5000];
const REQUEST_TIMEOUT_MS = 10000;
const STALE_MS = 5000;
const CLUSTER_STOPPED = 4404; // WebSocket close code

const headers = { "X-XSRFToken": config.xsrf };
let clusterUrl = "";
const panels = await Panels.show(Bokeh, config.items, document.querySelector("main"), {
  tab: config.tab,
  details: (target) => fetchDetails(clusterUrl, target, headers),
  runUrl: (id) => `${config.root}/runs/${id}`,
});
let visible = false;
let onVisible = () => {};
let socket = null;
let hasShownData = false;
watchVisibility(panels.element, (now) => {
  visible = now;
  if (visible) onVisible();
  else socket?.close();
});

setInterval(async () => {
  if (visible && clusterUrl) panels.setOutage(await outageOf(clusterUrl, headers));
}, OUTAGE_MS);

// Returns the name of the cluster to show, or undefined if it is not running. A page without a fixed cluster shows the
// server's preferred cluster, else the newest.
async function findCluster() {
  const response = await fetch(`${config.root}/api/clusters`, {
    headers,
    signal: AbortSignal.timeout(REQUEST_TIMEOUT_MS),
  }).catch(() => {
    throw new Error("it does not respond");
  });
  if (response.status === 403) throw new Error("you are logged out. Reload this page to log in");
  if (!response.ok) throw new Error(`HTTP status ${response.status}`);
  const rows = await response.json();
  const names = rows.filter((row) => config.cluster || row.state !== "starting").map((row) => row.name);
  const wanted = config.cluster || config.preferred;
  if (names.includes(wanted)) return wanted;
  return config.cluster ? undefined : names.at(-1);
}

function notRunning() {
  if (!config.cluster) return "No cluster is running. Start one: jupyter rustray start";
  const state = hasShownData ? "has stopped" : "is not running";
  return `Cluster '${config.cluster}' ${state}. This page reconnects when it starts again.`;
}

// Updates the panels until the connection ends. Returns false if the next attempt should wait longer.
async function receive() {
  const name = await findCluster();
  if (!visible) return true;
  if (!name) {
    clusterUrl = "";
    panels.setOutage(null);
    panels.setState("ended", notRunning());
    return false;
  }
  clusterUrl = `${config.root}/api/clusters/${encodeURIComponent(name)}`;
  panels.setCluster(name);
  const url = new URL(`${clusterUrl}/live`, document.baseURI);
  url.protocol = url.protocol.replace("http", "ws");
  url.search = new URLSearchParams({ panels: config.panels.join(",") }).toString();
  socket = new WebSocket(url);
  let hasData = false;
  let lastUpdate = Date.now();
  socket.onmessage = (event) => {
    hasData = hasShownData = true;
    lastUpdate = Date.now();
    panels.update(JSON.parse(event.data));
  };
  const staleCheck = setInterval(() => {
    if (Date.now() - lastUpdate >= STALE_MS) panels.setState("reconnecting", `Waiting for data from cluster '${name}' …`);
  }, 1000);
  const close = await new Promise((resolve) => (socket.onclose = resolve));
  clearInterval(staleCheck);
  if (close.code === CLUSTER_STOPPED) panels.setState("ended", close.reason);
  else if (visible) panels.setState("reconnecting", `No connection to cluster '${name}'. Retrying …`);
  return hasData;
}

for (let failures = 0; ; ) {
  if (!visible) await new Promise((resolve) => (onVisible = () => resolve(null)));
  const succeeded = await receive().catch((error) => {
    panels.setState("reconnecting", `No connection to the Jupyter server: ${error.message}. Retrying …`);
  });
  failures = succeeded ? 0 : failures + 1;
  if (visible) await new Promise((resolve) => setTimeout(resolve, RETRY_MS[Math.min(failures, RETRY_MS.length - 1)]));
}
