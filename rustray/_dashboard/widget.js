// The browser side of `widget.py`, which also has `feed.js`. BokehJS comes with the widget, so
// that nothing has to be downloaded or installed.

const VISIBLE_INTERVAL_MS = 8000;
const STALE_MS = 5000;
const LOST_MS = 10000;
const RETRY_MS = 4000;
const PICTURE_MS = 30000;
const KERNEL_BUSY_MS = 2000;

function decompressed(bytes) {
  return new Response(new Blob([bytes]).stream().pipeThrough(new DecompressionStream("gzip")));
}

async function loadBokeh(model) {
  const version = model.get("bokeh_version");
  if (!window.Bokeh?.[version]) {
    const code = await decompressed(model.get("bokehjs_gz")).blob();
    const url = URL.createObjectURL(new Blob([code], { type: "text/javascript" }));
    await new Promise((resolve, reject) => {
      const script = document.createElement("script");
      const onerror = () => reject(new Error("the page's security policy blocks BokehJS"));
      Object.assign(script, { src: url, onload: resolve, onerror });
      document.head.append(script);
    });
    URL.revokeObjectURL(url);
  }
  return window.Bokeh[version];
}

let loading;

// Loads BokehJS once for all widgets of the page. After a failure the next widget tries again.
function bokeh(model) {
  loading ??= loadBokeh(model).catch((error) => {
    loading = undefined;
    throw error;
  });
  return loading;
}

// The Jupyter server of this page. With RustRay's extension it has the cluster's data too, even after the kernel stopped.
class Server {
  constructor(cluster, panels, onTables) {
    const config = document.getElementById("jupyter-config-data")?.textContent;
    const { baseUrl, token } = config ? JSON.parse(config) : {};
    this.cluster = baseUrl && cluster; // "" if the server cannot help
    this.root = `${baseUrl}rustray/api/clusters`;
    this.token = token;
    this.headers = token ? { Authorization: `token ${token}` } : {};
    const xsrf = document.cookie.match(/\b_xsrf=([^;]*)/)?.[1];
    if (xsrf) this.headers["X-XSRFToken"] = xsrf;
    this.panels = panels;
    this.onTables = onTables;
    this.lastTry = 0;
    this.problem = "";
  }

  get url() {
    return `${this.root}/${encodeURIComponent(this.cluster)}`;
  }

  // Connects if necessary. Returns whether the server may have data.
  use() {
    this.wanted = true;
    if (!this.cluster) return false;
    if (!this.socket && Date.now() - this.lastTry >= RETRY_MS) {
      this.lastTry = Date.now();
      this.connect().catch((error) => (this.problem = `No connection to the Jupyter server: ${error.message}. Retrying …`));
    }
    return true;
  }

  async connect() {
    const response = await fetch(this.root, { headers: this.headers, signal: AbortSignal.timeout(RETRY_MS) }).catch(() => {
      throw new Error("it does not respond");
    });
    if (response.status === 404) this.cluster = ""; // the extension is not installed
    if (!response.ok) throw new Error(`HTTP status ${response.status}`);
    if (!(await response.json()).some((row) => row.name === this.cluster)) {
      this.problem = `Cluster '${this.cluster}' is not running.`;
      return;
    }
    if (!this.wanted) return;
    const url = new URL(`${this.url}/live`, document.baseURI);
    url.protocol = url.protocol.replace("http", "ws");
    url.search = new URLSearchParams({ panels: this.panels.join(","), ...(this.token ? { token: this.token } : {}) }).toString();
    const socket = (this.socket = new WebSocket(url));
    socket.onmessage = (event) => {
      if (this.socket !== socket) return;
      this.problem = "";
      this.live = true;
      this.onTables(JSON.parse(event.data));
    };
    socket.onclose = (event) => {
      if (this.socket !== socket) return;
      this.socket = null;
      this.live = false;
      this.problem = event.reason || "No connection to the Jupyter server. Retrying …";
    };
  }

  // Called when the widget is hidden or the kernel sends data again.
  leave() {
    this.wanted = this.live = false;
    this.socket?.close();
    this.socket = null;
  }
}

// Resolves when the element is on the page and has a width. Bokeh cannot draw before that.
function laidOut(element) {
  return new Promise((resolve) => {
    const observer = new ResizeObserver(() => {
      if (!element.clientWidth) return;
      observer.disconnect();
      resolve(null);
    });
    observer.observe(element);
  });
}

// Resolves to the HTML of a target. A busy kernel may answer only after its cell, so the server is asked too.
function details(model, server, target) {
  return new Promise((resolve, reject) => {
    const askServer = () => server.cluster && fetchDetails(server.url, target, server.headers).then(resolve, reject);
    const timer = setTimeout(askServer, KERNEL_BUSY_MS);
    const onMessage = (message) => {
      if (message.target !== target) return;
      model.off("msg:custom", onMessage);
      clearTimeout(timer);
      resolve(message.html);
    };
    model.on("msg:custom", onMessage);
    try {
      model.send({ target });
    } catch (error) {
      if (!server.cluster) reject(error); // the kernel has stopped
    }
  });
}

// Shows the kernel's tables. It decodes one message at a time, and then takes the newest. So a slow page skips some.
class KernelTables {
  time = 0; // of the tables that the panels show, in seconds since the epoch by the kernel's clock
  isWanted = true;

  constructor(model, onTables) {
    this.model = model;
    this.onTables = onTables;
    this.first = model.get("tables");
    this.arrived = performance.now();
    this.delay = Infinity; // the shortest time from the kernel to this page, including the difference of their clocks
  }

  onMessage() {
    this.arrived = performance.now();
  }

  // Seconds since the kernel has computed the tables that the panels show.
  get age() {
    // The first tables may have waited in the kernel for long. Only the two clocks can give their age.
    const now = this.delay === Infinity ? Date.now() / 1000 : performance.now() / 1000 - this.delay;
    return now - this.time;
  }

  async show() {
    if (this.isDecoding) return;
    this.isDecoding = true;
    const [bytes, arrived] = [this.model.get("tables"), this.arrived];
    const { time, tables } = await decompressed(bytes).json().finally(() => (this.isDecoding = false));
    if (!this.isWanted) return;
    if (time < this.time) this.delay = Infinity; // the kernel's clock was set back
    if (bytes !== this.first) this.delay = Math.min(this.delay, arrived / 1000 - time);
    this.time = time;
    this.onTables(tables);
    if (bytes !== this.model.get("tables")) this.show();
  }
}

// Draws the panels, and returns a function that removes them.
async function draw(model, el, key) {
  const items = model.get("items");
  let panels;
  try {
    panels = await Panels.show(await bokeh(model), items, el, { details: (target) => details(model, server, target) });
  } catch (error) {
    el.textContent = `Cannot draw the dashboard: ${error.message}. Run the cell again.`;
    throw error;
  }
  let lastUpdate = Date.now();
  let visible = false;
  let hasKernel = true;
  const server = new Server(model.get("cluster"), items.map((item) => item.name), (tables) => {
    panels.update(tables);
    panels.setState("live", "The kernel of this cell has stopped. The data now comes from the Jupyter server.");
  });
  const showAge = () => {
    const { age } = kernelTables;
    if (1000 * age >= STALE_MS) panels.setState("late", `This data is ${Math.round(age)} s old.`);
  };
  const kernelTables = new KernelTables(model, (tables) => {
    panels.update(tables);
    showAge();
  });
  const update = () => {
    lastUpdate = Date.now();
    hasKernel = true;
    server.leave();
    kernelTables.onMessage();
    if (visible) kernelTables.show();
  };
  const onCluster = () => {
    server.cluster &&= model.get("cluster");
    panels.setCluster(model.get("cluster"));
  };
  onCluster();
  const onSkipped = () => (lastUpdate = Date.now());
  model.on("change:skipped", onSkipped);
  model.on("change:tables", update);
  model.on("change:cluster", onCluster);
  await kernelTables.show();
  el.classList.add(`rustray-live-${key}`); // hides the picture, see `picture.py`

  // The kernel sends data only while it receives these messages. Some contain a picture, which the notebook file keeps.
  let lastPicture = 0;
  const reportVisible = async () => {
    if (!visible) return;
    const showsKernelData = hasKernel && !server.live && !model.get("ended");
    const needsPicture = showsKernelData && Date.now() - lastPicture >= PICTURE_MS;
    if (needsPicture) lastPicture = Date.now();
    const { time } = kernelTables;
    const picture = needsPicture ? await panels.picture() : "";
    try {
      model.send({ picture, time });
      hasKernel = true;
    } catch {
      hasKernel = false; // the kernel stopped or was restarted
    }
  };
  const stopWatching = watchVisibility(el, (now) => {
    visible = now;
    lastUpdate = Date.now();
    reportVisible();
    if (visible && hasKernel) kernelTables.show();
  });
  const reports = setInterval(reportVisible, VISIBLE_INTERVAL_MS);

  const checkConnection = () => {
    const silent = Date.now() - lastUpdate;
    const isLost = !hasKernel || silent >= LOST_MS;
    const ended = model.get("ended");
    if (ended || !visible || !isLost) server.leave();
    if (ended) panels.setState("ended", ended);
    else if (!visible) return;
    else if (isLost && server.use()) {
      if (!server.live) panels.setState("reconnecting", server.problem || "No connection to the kernel. Asking the Jupyter server …");
    } else if (!hasKernel) panels.setState("ended", "The kernel of this cell has stopped. Run the cell again.");
    else if (isLost) {
      const seconds = Math.round(silent / 1000);
      panels.setState("ended", `No data from the kernel for ${seconds} s. If the kernel was restarted, run the cell again.`);
    } else if (model.get("problem")) panels.setState("reconnecting", model.get("problem"));
    else if (silent >= STALE_MS) panels.setState("reconnecting", "Waiting for new data …");
    else showAge();
  };
  const checks = setInterval(checkConnection, 1000);

  // The server may not have RustRay's extension. So it is asked only if something is wrong.
  const outageChecks = setInterval(async () => {
    if (visible && server.cluster && panels.hasTrouble) panels.setOutage(await outageOf(server.url, server.headers));
  }, OUTAGE_MS);

  return () => {
    kernelTables.isWanted = false; // tables that are being decompressed have no panels any longer
    model.off("change:tables", update);
    model.off("change:skipped", onSkipped);
    model.off("change:cluster", onCluster);
    stopWatching();
    clearInterval(reports);
    clearInterval(checks);
    clearInterval(outageChecks);
    server.leave();
    panels.remove();
  };
}

// Announces this page, and resolves when the kernel has sent the plots. A busy kernel may answer only after its cells.
function plotsReceived(model, el, signal) {
  return new Promise((resolve) => {
    if (signal.aborted) return;
    if (model.get("bokehjs_gz")?.byteLength) return resolve(null);
    const announce = () => {
      try {
        model.send({});
      } catch {
        stop(); // the kernel stopped or was restarted
      }
    };
    const timer = setInterval(announce, VISIBLE_INTERVAL_MS);
    const stop = () => {
      clearInterval(timer);
      if (!model.get("bokehjs_gz")?.byteLength) el.textContent = "";
    };
    el.textContent = "The plots appear when the kernel answers.";
    signal.onabort = stop;
    model.on("change:ended", stop);
    model.on("change:bokehjs_gz", () => {
      stop();
      resolve(null);
    });
    announce();
    if (model.get("ended")) stop();
  });
}

export default {
  // JupyterLab adds the element to the page after this function has returned.
  render({ model, el }) {
    const key = model.get("key");
    el.classList.add(`rustray-widget-${key}`); // see `picture.py`
    el.textContent = "Loading the dashboard …";
    const removal = new AbortController();
    const start = async () => {
      const channel = key ? await model.widget_manager.get_model(key) : model; // see `PanelsChannel`
      await plotsReceived(channel, el, removal.signal);
      await laidOut(el);
      return draw(channel, el, key);
    };
    const drawn = start();
    return () => {
      removal.abort();
      drawn.then((remove) => remove());
    };
  },
};
