// The web UI's one event stream, with cell states and changed paths, and the reloads that it triggers.

import { isTransient, request, sleep, stream } from "./api.js";
import { TOP, belowCell, cellOf } from "./paths.js";

/** The gateway sends an event each second. After this many milliseconds without one, the web UI polls. */
const SILENCE = 2500;
export const POLL_INTERVAL = 2000;
/** After this many milliseconds without an event, the stream is opened again. */
const RECONNECT_AFTER = 10_000;
/** A view is not live if a change has waited this many milliseconds for its reload. */
const MAX_DELAY = 1000;
/** With more changed paths than this, a reload covers everything. */
const MAX_CHANGED = 2000;

/** How often a view reads although no event came, in milliseconds. These reads replace the session's pings. */
const RECHECK_INTERVAL = 5000;
/** Stands for such a read among the changed paths. */
export const RECHECK = "recheck";
/** How many pages of one browser may have an event stream. Together they have six connections to a site. */
const MAX_STREAMS = 3;
/** The pause between two drawings of results that are still arriving, in milliseconds. */
const DRAW_INTERVAL = 100;

export const fleet = {
  /** The cells by name. */
  cells: new Map(),
  writable: false,
  journal: false,
  /** The cells whose changes arrive. */
  watched: new Set(),
  hasGateway: true,
  /** When the stream was opened for the current view, and when it last sent something. */
  openedAt: 0,
  heardAt: -Infinity,
  /** Called when the state of the cells, or of a reload, may have changed. */
  onStatus: () => {},
};

/** The refreshers of the current view. */
export const refreshers = new Set();

export const cellNamed = (name) =>
  (name === "local" ? [...fleet.cells.values()].find(({ local }) => local) : fleet.cells.get(name));
/** Whether views do not wait for the cell: it is down, or it is silent, which they must not call down. */
export const isDown = (name) => ["down", "unknown"].includes(cellNamed(name)?.state);
export const isSilent = (name) => cellNamed(name)?.state === "unknown";
export const hasEvents = () => performance.now() - fleet.heardAt < SILENCE;
export const isConnecting = () => performance.now() - fleet.openedAt < SILENCE;

/** Runs `load` with the changed paths: one run at a time, and with pauses on a busy tree. */
export class Refresher {
  /** Whether the last reload that counts has finished, and without a transient error. */
  #isLoaded = false;
  #changed = new Set();
  /** When the oldest change came that is not shown yet, and the oldest that is not being loaded yet. */
  #behindSince = null;
  #waitingSince = null;
  #running = null;
  #notBefore = 0;
  #timer = null;
  #runs = 0;
  #rechecking = null;

  /**
   * The pause after a load is `idle` times as long as the load. `cells` returns the cells that it reads.
   * With `rechecks`, it gets `RECHECK` regularly, to find a dead session and changes that cause no event.
   */
  constructor({ load, cells, idle = 1, rechecks = false }) {
    Object.assign(this, { load, cells, idle });
    if (rechecks) this.#rechecking = setInterval(() => document.hidden || this.invalidate([RECHECK]), RECHECK_INTERVAL);
    refreshers.add(this);
    this.restart();
  }

  /** Why what was loaded is not live, or `false`. */
  get problem() {
    if (!this.#isLoaded) return "loading";
    return this.#behindSince !== null && performance.now() - this.#behindSince > MAX_DELAY && "catching up";
  }

  /** Reloads `paths` soon. Any node below them may have changed, too. */
  invalidate(paths) {
    paths.forEach((path) => this.#changed.add(path));
    if (this.#changed.size > MAX_CHANGED) this.#changed = new Set([TOP]);
    this.#behindSince ??= performance.now();
    this.#waitingSince ??= performance.now();
    this.#schedule();
  }

  /** Reloads everything at once, because what is shown or being loaded cannot be trusted. */
  restart() {
    this.#cancel();
    this.#isLoaded = false;
    this.#notBefore = 0;
    this.invalidate([TOP]);
  }

  stop() {
    this.#cancel();
    clearInterval(this.#rechecking);
    refreshers.delete(this);
  }

  #cancel() {
    this.#running?.abort();
    clearTimeout(this.#timer);
    this.#running = this.#timer = null;
  }

  #schedule() {
    if (this.#running || this.#timer || this.#changed.size === 0 || !refreshers.has(this)) return;
    this.#timer = setTimeout(() => this.#run(), this.#notBefore - performance.now());
  }

  async #run() {
    const [changed, started] = [[...this.#changed], performance.now()];
    const { signal } = (this.#running = new AbortController());
    this.#changed.clear();
    this.#timer = this.#waitingSince = null;
    const error = await this.load(changed, signal).then(() => null, (thrown) => thrown);
    if (signal.aborted) return;
    this.#running = null;
    this.#isLoaded = !error || !isTransient(error);
    this.#behindSince = this.#waitingSince;
    // The first run may have begun before the event stream, so the second follows at once.
    const pause = this.#runs++ === 0 ? 0 : Math.min((performance.now() - started) * this.idle, 30_000);
    this.#notBefore = performance.now() + (this.#isLoaded ? pause : POLL_INTERVAL);
    if (!this.#isLoaded) this.invalidate([TOP]);
    this.#schedule();
    fleet.onStatus();
  }
}

/**
 * Runs a request of `searches.rs` for the cells of `pattern` that have changed, and keeps each cell's events in
 * `results`. It does not wait for cells that are down. Throws if a cell could not be reached.
 */
export const loadCells = async (route, pattern, results, changed, signal, draw) => {
  const isAll = changed.includes(TOP) || results.size === 0;
  const names = [...new Set(changed.map(cellOf))].filter((name) => results.has(name));
  if (!isAll && names.length === 0) return;
  const [loading, enough] = [new Map(), new AbortController()];
  const endIfDone = () => [...loading.keys()].every(isDown) && enough.abort();
  const add = (item) => loading.get(cellOf(item.path))?.items.push(item);
  let [hasOutage, drawing] = [false, null];
  const drawSoon = () => (drawing ??= setTimeout(() => {
    draw();
    drawing = null;
  }, DRAW_INTERVAL));
  const query = { pattern: isAll ? pattern : `${TOP}/{${names}}${belowCell(pattern)}` };
  await stream(route, query, AbortSignal.any([signal, enough.signal]), {
    cells: (cells) => {
      if (isAll) [...results.keys()].filter((cell) => !cells.includes(cell)).forEach((cell) => results.delete(cell));
      for (const cell of cells) {
        loading.set(cell, { items: [], errors: [] });
        if (!results.has(cell)) results.set(cell, null);
      }
      drawSoon();
      endIfDone();
    },
    node: add,
    item: add,
    failed: ({ cell, error, unavailable }) => {
      loading.get(cell).errors.push(error);
      hasOutage ||= unavailable;
    },
    done: ({ cell, nodes }) => {
      results.set(cell, { ...loading.get(cell), nodes });
      loading.delete(cell);
      drawSoon();
      endIfDone();
    },
  }).catch((error) => {
    if (!enough.signal.aborted) throw error;
  }).finally(() => clearTimeout(drawing));
  signal.throwIfAborted();
  draw();
  if (hasOutage || ![...loading.keys()].every(isDown)) throw new Error("some cells could not be read");
};

const restartViewsOf = (cell) => {
  const isShown = (name) => name === cell || cellNamed(name)?.name === cell;
  refreshers.forEach((one) => one.cells().some(isShown) && one.restart());
};

const setStatus = ({ cells, writable, journal, watched = [] }) => {
  const [before, wasWatched] = [fleet.cells, fleet.watched];
  Object.assign(fleet, { cells: new Map(cells.map((cell) => [cell.name, cell])), writable, journal, hasGateway: true });
  fleet.watched = new Set(watched);
  for (const { name, revision } of cells) {
    // The session may be on a server that has just died. Only a new read can tell.
    const old = before.get(name);
    if (old && old.state !== "checking" && old.revision !== revision) restartViewsOf(name);
  }
  watched.filter((name) => !wasWatched.has(name)).forEach((name) => refreshers.forEach((one) => one.invalidate([`${TOP}/${name}`])));
  if (before.size > 0 && String([...before.keys()]) !== String([...fleet.cells.keys()])) reconnect();
  fleet.onStatus();
};

let scope = {};
let connection = null;

const listen = async (signal) => {
  const heard = () => (fleet.heardAt = performance.now());
  const handlers = {
    status: (status) => heard() && setStatus(status),
    changed: (paths) => {
      paths.forEach((path) => fleet.watched.add(cellOf(path)));
      refreshers.forEach((one) => one.invalidate(paths));
    },
  };
  for (let query = scope; !signal.aborted;) {
    const error = await stream("changes", { ...query, status: true }, signal, handlers).catch((thrown) => thrown);
    if (signal.aborted) return;
    fleet.heardAt = -Infinity;
    fleet.watched.clear();
    fleet.onStatus();
    // The view reports a bad path. The state of the cells is still needed.
    if (error && !isTransient(error) && query === scope) query = {};
    else await sleep(1000);
  }
};

let connectedAt = 0;

/** The visible pages of this browser that were opened before this one, and when each last said so. */
const olderPages = new Map();
const pages = new BroadcastChannel("zkcells");
pages.onmessage = ({ data: openedAt }) => {
  if (openedAt < performance.timeOrigin) olderPages.set(openedAt, performance.now());
};
const isCrowded = () => [...olderPages.values()].filter((seen) => performance.now() - seen < SILENCE).length >= MAX_STREAMS;

const connect = () => {
  connection?.abort();
  connection = new AbortController();
  connectedAt = performance.now();
  fleet.watched.clear();
  // A hidden page needs no connection.
  if (!document.hidden && !isCrowded()) listen(connection.signal);
};

/** Opens the stream again, and reloads the view. */
export const reconnect = () => {
  fleet.openedAt = performance.now();
  connect();
  refreshers.forEach((one) => one.restart());
};

/** Follows the changes of `{path}` or `{pattern}`. With `{}`, only the state of the cells arrives. */
export const follow = (wanted) => {
  if (connection && JSON.stringify(wanted) === JSON.stringify(scope)) return;
  scope = wanted;
  fleet.openedAt = performance.now();
  connect();
};

/** Takes the place of events: behind a proxy that holds them back, and for servers before 3.6. */
const poll = async () => {
  if (isCrowded()) connect();
  if (!hasEvents()) {
    if (performance.now() - Math.max(connectedAt, fleet.heardAt) > RECONNECT_AFTER) connect();
    try {
      const status = await request("cells", { signal: AbortSignal.timeout(2 * SILENCE) });
      if (!hasEvents()) setStatus(status);
    } catch {
      fleet.hasGateway = hasEvents();
    }
  }
  if (!fleet.hasGateway || isConnecting()) return;
  for (const one of refreshers) {
    const unwatched = one.cells().filter((name) => !isDown(name) && !(hasEvents() && fleet.watched.has(name)));
    if (unwatched.length > 0) one.invalidate(unwatched.map((name) => `${TOP}/${name}`));
  }
};

export const startPolling = async () => {
  document.addEventListener("visibilitychange", () => (document.hidden ? connect() : reconnect()));
  setInterval(() => fleet.onStatus(), 250);
  setInterval(() => document.hidden || pages.postMessage(performance.timeOrigin), 1000);
  for (;;) {
    await sleep(POLL_INTERVAL);
    if (!document.hidden) await poll();
  }
};

/** Calls `act` now and then every `millis`, while the page is visible, until `signal` aborts. */
export const repeat = async (millis, signal, act) => {
  while (!signal.aborted) {
    if (!document.hidden) await act();
    await sleep(millis);
  }
};
