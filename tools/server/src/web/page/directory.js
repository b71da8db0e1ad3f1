// The table of a node's children. Only the visible rows are in the DOM, and only their stats are read, unless the
// table is sorted by a stat.

import { isTransient, request, requestNode } from "./api.js";
import { age, button, count, counted, fill, input, make, size, update, visible, warning } from "./dom.js";
import { POLL_INTERVAL, Refresher } from "./fleet.js";
import { addressOfNode, cellOf, isIn, nameOf, parent, setParameters } from "./paths.js";

/** The height of a row in pixels, as in page.css. */
const ROW_HEIGHT = 26;
const MAX_ROWS = 180;
/** The number of rows that are kept above and below the visible ones. */
const MARGIN = 10;
/** The limits of one request for stats. */
const [MAX_PATHS, MAX_PATH_CHARS] = [1000, 400_000];
/** After a burst of changes, the stats of more children than this are read again only on request. */
const MAX_RESORTED = 2000;

/** The columns with their sort keys. Each sorts in the direction that is more often wanted. */
const COLUMNS = new Map([
  ["name", { title: "Name" }],
  ["size", { title: "Size", key: (stat) => -stat.data_length, isDescending: true }],
  ["age", { title: "Changed", key: (stat) => -stat.mtime }],
  ["children", { title: "Children", key: (stat) => -stat.num_children, isDescending: true }],
  ["owner", { title: "Owner", key: (stat) => -BigInt(stat.ephemeral_owner), isDescending: true }],
]);

export class Directory {
  #names = null;
  /** The names that pass the filter, in the order of the table. */
  #shown = [];
  /** The stats by name, each with the generation in which it was read. A burst of changes starts a new generation. */
  #stats = new Map();
  #generation = 0;
  /** The generation that all stats must have for the order, and when it was asked for. */
  #ordered = { generation: 0, at: performance.now() };
  #rows = new Map();
  #cursor = null;
  #selected = null;
  #isReading = false;
  #statError = null;
  #scrollTop = 0;
  #stopped = new AbortController();

  constructor(path, { sort = "name", reverse, filter = "" }, cursor) {
    Object.assign(this, { path, sort: COLUMNS.has(sort) ? sort : "name", isReversed: Boolean(reverse) });
    this.#cursor = cursor;
    this.filter = input({ id: "filter", type: "search", value: filter, placeholder: "Filter", ariaLabel: "Filter the children by name" });
    this.filter.oninput = () => this.#rearrange();
    this.filter.addEventListener("keydown", ({ key }) => ["Enter", "ArrowDown"].includes(key) && this.grid.focus());
    [this.heading, this.note] = [make("h2", {}), make("div", {})];
    [this.header, this.body] = [make("div", { role: "row", className: "header", ariaRowIndex: 1 }), make("div", { role: "rowgroup" })];
    this.grid = make("div", { role: "grid", tabIndex: 0, ariaLabel: `Children of ${visible(path)}` }, this.header, this.body);
    this.grid.onscroll = () => {
      this.#scrollTop = this.grid.scrollTop;
      this.#draw();
    };
    this.grid.onkeydown = (event) => this.#press(event);
    this.resized = new ResizeObserver(() => this.#draw());
    this.resized.observe(this.grid);
    this.element = make("section", { className: "directory" }, make("div", { className: "toolbar" }, this.heading, this.filter), this.note, this.grid);
    this.#drawHeader();
    this.refresher = new Refresher({ load: (changed, signal) => this.#load(changed, signal), cells: () => [cellOf(path)] });
  }

  stop() {
    this.refresher.stop();
    this.resized.disconnect();
    this.#stopped.abort();
  }

  /** Returns why the table is not live, if its changes arrive but are not all shown. */
  status() {
    if (this.#statError) return "no stats";
    return this.#isOrderOld() && "the order is not live";
  }

  get parameters() {
    return { sort: this.sort !== "name" && this.sort, reverse: this.isReversed, filter: this.filter.value };
  }

  /** Marks the child `name`, and restores the scroll position, which is lost when the element moves. */
  shown(name) {
    this.#selected = name;
    this.#cursor = name ?? this.#cursor;
    this.grid.scrollTop = this.#scrollTop;
    this.#reveal();
    setParameters(this.parameters);
  }

  async #load(changed, signal) {
    const { path } = this;
    const isBurst = changed.some((one) => isIn(path, one));
    if (isBurst) this.#generation += 1;
    // The first event of a new stream is a burst, too.
    if (this.#names?.length <= MAX_RESORTED || performance.now() - this.#ordered.at < POLL_INTERVAL) this.#ordered.generation = this.#generation;
    const children = changed.filter((one) => parent(one) === path);
    for (const one of [...children, ...changed.map(parent).filter((above) => parent(above) === path)]) {
      this.#stats.set(nameOf(one), { ...this.#stats.get(nameOf(one)), generation: -1 });
    }
    if (isBurst || children.length > 0) {
      try {
        const isFirst = this.#names === null;
        ({ children: this.#names, stat: this.stat } = await requestNode("zk", path, { signal }));
        this.error = null;
        if (this.#stats.size > 2 * this.#names.length) this.#forgetDeleted();
        this.#arrange();
        if (isFirst) this.#reveal();
      } catch (error) {
        signal.throwIfAborted();
        this.error = error;
        if (!isTransient(error)) this.#names = this.stat = null;
        this.#arrange();
        throw error;
      }
    }
    this.#statError = null;
    this.#draw();
  }

  #forgetDeleted() {
    const names = new Set(this.#names);
    for (const name of this.#stats.keys()) if (!names.has(name)) this.#stats.delete(name);
  }

  #isOrderOld() {
    return this.sort !== "name" && this.#ordered.generation < this.#generation;
  }

  #arrange() {
    const text = this.filter.value.toLowerCase();
    const { key } = COLUMNS.get(this.sort);
    const sign = this.isReversed ? -1 : 1;
    let names = this.#names ?? [];
    if (text) names = names.filter((name) => name.toLowerCase().includes(text));
    if (key) {
      const keyed = names.map((name) => [name, this.#stats.get(name)?.stat]).map(([name, stat]) => [name, stat && key(stat), !stat]);
      keyed.sort(([, one, lacksOne], [, other, lacksOther]) => lacksOne - lacksOther || sign * ((one > other) - (one < other)));
      names = keyed.map(([name]) => name);
    } else if (this.isReversed) {
      names = names.toReversed();
    }
    this.#shown = names;
    this.body.style.height = `${names.length * ROW_HEIGHT}px`;
    this.grid.ariaRowCount = names.length + 1;
    const all = this.#names ? counted(this.#names.length, "child", "children") : "Children";
    update(this.heading, text && `${count(names.length)} of `, `${all} of `, make("bdi", {}, visible(this.path, 200)));
    this.#draw();
  }

  #rearrange() {
    this.#ordered = { generation: this.#generation, at: performance.now() };
    this.grid.scrollTop = 0;
    this.#rows.clear();
    setParameters(this.parameters);
    this.#arrange();
  }

  #drawHeader() {
    const cell = ([name, { title, isDescending = false }]) => {
      const sort = () => {
        Object.assign(this, { sort: name, isReversed: name === this.sort && !this.isReversed });
        this.#drawHeader();
        this.#rearrange();
      };
      const ariaSort = name === this.sort ? (isDescending === this.isReversed ? "ascending" : "descending") : null;
      return make("div", { role: "columnheader", ariaSort }, button(title, sort));
    };
    update(this.header, [...COLUMNS].map(cell));
  }

  #visibleRange() {
    const first = Math.max(Math.floor(this.grid.scrollTop / ROW_HEIGHT) - MARGIN, 0);
    return [first, first + Math.min(Math.ceil(this.grid.clientHeight / ROW_HEIGHT) + 2 * MARGIN, MAX_ROWS)];
  }

  #row(name, index) {
    const row = this.#rows.get(name) ?? make("div", { role: "row" }, [...COLUMNS].map(() => make("div", { role: "gridcell" })));
    const stat = this.#stats.get(name)?.stat;
    if (!this.#rows.has(name)) {
      row.firstChild.append(make("a", { tabIndex: -1, title: visible(name) }, make("bdi", {}, visible(name, 300))));
    }
    // A leaf opens beside this table, which stays as it is.
    row.querySelector("a").href = addressOfNode(`${this.path}/${name}`, stat?.num_children === 0 ? this.parameters : {});
    if (row.stat !== stat) {
      const owner = stat?.ephemeral_owner;
      const values = stat ? [size(stat.data_length), age(stat.mtime), count(stat.num_children), owner !== "0x0" && owner] : [];
      [...row.children].slice(1).forEach((cell, column) => fill(cell, values[column]));
    }
    row.style.top = `${index * ROW_HEIGHT}px`;
    row.classList.toggle("cursor", name === this.#cursor);
    return Object.assign(row, { stat, id: `child-${index}`, ariaRowIndex: index + 2, ariaSelected: name === this.#selected });
  }

  #draw() {
    const [first, end] = this.#visibleRange();
    this.#rows = new Map(this.#shown.slice(first, end).map((name, index) => [name, this.#row(name, first + index)]));
    const rows = [...this.#rows.values()];
    // A click on a row that is replaced meanwhile would be lost.
    if (rows.length !== this.body.children.length || rows.some((row, index) => row !== this.body.children[index])) fill(this.body, rows);
    this.grid.ariaActiveDescendantElement = this.#rows.get(this.#cursor) ?? null;
    this.#readStats();
  }

  #drawNote(missing) {
    const error = this.error ?? this.#statError;
    update(this.note, error && warning(error.message),
      missing > MAX_PATHS && make("p", { className: "faint" }, `Sorting: ${counted(missing, "stat")} left to read`),
      this.#isOrderOld() && make("p", { className: "warning" }, "Many children have changed. ", button("Sort again", () => this.#rearrange())));
  }

  /** Reads the stats of the visible rows, and then those that the order needs. */
  async #readStats() {
    if (this.#isReading) return;
    this.#isReading = true;
    const olderThan = (generation) => (name) => (this.#stats.get(name)?.generation ?? -1) < generation;
    const { signal } = this.#stopped;
    while (!signal.aborted && !this.#statError && !this.error) {
      const unordered = this.sort === "name" ? [] : this.#shown.filter(olderThan(this.#ordered.generation));
      const wanted = new Set([...[...this.#rows.keys()].filter(olderThan(this.#generation)), ...unordered.slice(0, MAX_PATHS)]);
      let chars = 0;
      const names = [...wanted].filter((name, index) => index === 0 || (index < MAX_PATHS && (chars += this.path.length + name.length) < MAX_PATH_CHARS));
      if (names.length === 0) break;
      this.#drawNote(unordered.length);
      // A change during the request replaces its entry, which then stays outdated.
      const entries = names.map((name) => ({ ...this.#stats.get(name), generation: this.#generation }));
      names.forEach((name, index) => this.#stats.set(name, entries[index]));
      try {
        const stats = await request("stat", { json: { paths: names.map((name) => `${this.path}/${name}`) }, signal });
        names.forEach((name, index) => Object.assign(this.#stats.get(name) ?? {}, { stat: stats[index] }));
      } catch (error) {
        entries.forEach((entry) => (entry.generation = -1));
        this.#statError = error;
        setTimeout(() => this.refresher.invalidate([`${this.path}/${names[0]}`]), POLL_INTERVAL);
      }
      if (this.sort !== "name" && unordered.length <= names.length) this.#arrange();
      else this.#draw();
    }
    this.#drawNote(0);
    this.#isReading = false;
  }

  /** Scrolls to the cursor. */
  #reveal() {
    const top = this.#shown.indexOf(this.#cursor) * ROW_HEIGHT;
    const { scrollTop, clientHeight } = this.grid;
    if (top >= 0) this.grid.scrollTop = Math.min(Math.max(scrollTop, top + 2 * ROW_HEIGHT - clientHeight), top);
    this.#draw();
  }

  #press(event) {
    if (event.target !== this.grid || event.ctrlKey || event.altKey || event.metaKey) return;
    const [at, page] = [this.#shown.indexOf(this.#cursor), Math.floor(this.grid.clientHeight / ROW_HEIGHT) - 2];
    const moves = { ArrowDown: at + 1, ArrowUp: at - 1, PageDown: at + page, PageUp: at - page, Home: 0, End: Infinity };
    if (Object.hasOwn(moves, event.key)) {
      this.#cursor = this.#shown[Math.max(Math.min(moves[event.key], this.#shown.length - 1), 0)];
      this.#reveal();
    } else if (["Enter", "ArrowRight"].includes(event.key)) {
      this.#reveal();
      this.#rows.get(this.#cursor)?.querySelector("a").click();
    } else if (event.key === "ArrowLeft") {
      location.hash = addressOfNode(parent(this.path));
    } else {
      return;
    }
    event.preventDefault();
  }
}
