"use strict";

/** The root of all cells. */
const TOP = "/zk";
/** The maximum number of listed children of a node. */
const MAX_LISTED = 500;
/** How often the state of the cells is read, in milliseconds. */
const POLL_INTERVAL = 2000;

const byId = (id) => document.getElementById(id);

/** Makes an element. Text never becomes markup. */
const make = (tag, properties, ...children) => {
  const element = Object.assign(document.createElement(tag), properties);
  element.append(...children);
  return element;
};

const state = {
  path: TOP,
  cells: [],
  writable: false,
  /** The listings of open nodes, by path. */
  open: new Map(),
  /** Whether the first reply for `path` is still missing. */
  isLoading: false,
  /** The node whose data is being edited, as it was read. */
  draft: null,
  events: null,
  /** Whether `events` has delivered an event since it last connected. A proxy may hold them back. */
  hasEvents: false,
  hasGateway: true,
};

/** The number of the last request for each key. Replies can overtake one another; older replies are ignored. */
const requested = new Map();
const newest = (key) => {
  const number = (requested.get(key) ?? 0) + 1;
  requested.set(key, number);
  return () => requested.get(key) === number;
};

// --- paths and requests

const parent = (path) => path.slice(0, path.lastIndexOf("/")) || "/";
const nameOf = (path) => path.slice(path.lastIndexOf("/") + 1);
const cellOf = (path) => path.split("/")[2];
const isIn = (path, root) => path === root || path.startsWith(`${root}/`);

const url = (kind, path) => {
  const names = path.slice(TOP.length + 1).split("/");
  // The browser would resolve them, and so ask for another node.
  if (names.includes(".") || names.includes("..")) throw new Error(`${path}: a node cannot be named . or ..`);
  return `v1/${kind}/${names.map(encodeURIComponent).join("/")}`;
};

/** The URL for a write that fails if `node` has changed, or was deleted and created again. */
const urlIfUnchanged = ({ path, stat }) => `${url("zk", path)}?version=${stat.version}&czxid=${stat.czxid}`;

/** The path in the page's URL. The user may have typed a % that starts no escape sequence. */
const pathInAddress = () => {
  try {
    return decodeURIComponent(location.hash.slice(1));
  } catch {
    return location.hash.slice(1);
  }
};

const request = async (where, options) => {
  const response = await fetch(where, options);
  const text = await response.text();
  let body;
  try {
    body = JSON.parse(text);
  } catch {
    throw new Error(text || response.statusText);
  }
  if (!response.ok) throw new Error(body.error);
  return body;
};

// --- formats

const time = (millis) => new Date(millis).toLocaleString("sv");

const table = (columns, rows) => make("table", {},
  make("thead", {}, make("tr", {}, ...columns.map((name) => make("th", { scope: "col" }, name)))),
  make("tbody", {}, ...rows.map(({ cells, className = "" }) =>
    make("tr", { className }, ...cells.map((cell) => make("td", {}, cell ?? "–"))))));

const fill = (id, ...children) => {
  byId(id).replaceChildren(...children);
  byId(id).hidden = children.length === 0;
};

// --- the tree

/** The visible rows, from top to bottom. */
const rows = () => {
  const found = [];
  const add = (path, level, hasChildren, className) => {
    const listing = state.open.get(path);
    found.push({ path, level, className, isOpen: listing !== undefined, hasChildren });
    if (!listing) return;
    if (listing.error) found.push({ level: level + 1, note: listing.error });
    for (const { name, stat } of listing.list) {
      const isEphemeral = stat && stat.ephemeral_owner !== "0x0";
      add(`${path}/${name}`, level + 1, !stat || stat.num_children > 0, isEphemeral ? "ephemeral" : "");
    }
    const more = listing.total - listing.list.length;
    if (more > 0) found.push({ level: level + 1, note: `${more} more: enter a path above` });
  };
  for (const { name, error } of state.cells) add(`${TOP}/${name}`, 1, true, error ? "down" : "up");
  return found;
};

const drawTree = () => {
  const tree = byId("tree");
  const hadFocus = tree.contains(document.activeElement);
  const all = rows();
  const isShown = all.some(({ path }) => path === state.path);
  tree.replaceChildren(...all.map(({ path, level, className, note, isOpen, hasChildren }, index) => {
    const mark = make("span", { className: "mark", ariaHidden: "true" }, hasChildren ? (isOpen ? "▾" : "▸") : "");
    const name = make("span", { className: note ? "more" : className }, note ?? nameOf(path));
    const row = make("div", { role: "treeitem", ariaLevel: level }, mark, name);
    row.style.setProperty("--level", level);
    if (note) {
      row.ariaDisabled = "true";
      return row;
    }
    row.dataset.path = path;
    const isCurrent = path === state.path;
    row.ariaSelected = String(isCurrent);
    row.tabIndex = isCurrent || (!isShown && index === 0) ? 0 : -1;
    if (hasChildren) row.ariaExpanded = String(isOpen);
    row.ariaLabel = className === "down" ? `${nameOf(path)}, unreachable` : nameOf(path);
    return row;
  }));
  if (hadFocus) tree.querySelector("[tabindex='0']")?.focus();
};

const list = async (path) => {
  const isNewest = newest(path);
  let listing;
  try {
    const { list, children } = await request(`${url("zk", path)}?list=${MAX_LISTED}`);
    listing = { list, total: children.length };
  } catch (error) {
    listing = { list: [], total: 0, error: error.message };
  }
  // It may have been closed meanwhile.
  if (state.open.has(path) && isNewest()) state.open.set(path, listing);
};

const open = async (path) => {
  if (state.open.has(path)) return;
  state.open.set(path, { list: [], total: 0 });
  await list(path);
};

const toggle = async (path) => {
  if (state.open.has(path)) state.open.delete(path);
  else await open(path);
  drawTree();
};

byId("tree").addEventListener("click", ({ target }) => {
  const path = target.closest("[data-path]")?.dataset.path;
  if (!path) return;
  if (target.className === "mark") toggle(path);
  else go(path);
});

byId("tree").addEventListener("dblclick", ({ target }) => {
  const path = target.closest("[data-path]")?.dataset.path;
  if (path && target.className !== "mark") toggle(path);
});

byId("tree").addEventListener("keydown", (event) => {
  if (event.ctrlKey || event.altKey || event.metaKey) return;
  const all = [...byId("tree").querySelectorAll("[data-path]")];
  const at = all.indexOf(document.activeElement);
  if (at < 0) return;
  const { path } = all[at].dataset;
  const isOpen = all[at].ariaExpanded;
  const move = (row) => {
    row?.focus();
    if (row) go(row.dataset.path, true);
  };
  const actions = {
    ArrowDown: () => move(all[at + 1]),
    ArrowUp: () => move(all[at - 1]),
    Home: () => move(all[0]),
    End: () => move(all.at(-1)),
    ArrowRight: () => (isOpen === "false" ? toggle(path) : isOpen === "true" && move(all[at + 1])),
    ArrowLeft: () => (isOpen === "true" ? toggle(path) : move(all.find((row) => row.dataset.path === parent(path)))),
    Enter: () => toggle(path),
    " ": () => toggle(path),
  };
  const first = event.key.toLowerCase();
  const named = (row) => nameOf(row.dataset.path).toLowerCase().startsWith(first);
  const action = actions[event.key]
    ?? (first.length === 1 && first !== "/" && (() => move([...all.slice(at + 1), ...all.slice(0, at)].find(named))));
  if (!action) return;
  event.preventDefault();
  action();
});

// --- the selected node

const owner = ({ hostname, pid, who, data, session }) => hostname
  ? [hostname, String(pid)]
  : [who || data || (session && `session ${session}`), null];

/** The path of the lock, election or other group that an item of `v1/who` belongs to. */
const placeOf = ({ kind, path }) => (["node", "member"].includes(kind) && path !== state.path ? parent(path) : path);

/** Returns the elements that show the `items` of one place. */
const participants = (place, items) => {
  const [first] = items;
  const heading = (text) => make("h2", {}, place === state.path ? text : `${text}: ${place}`);
  const origin = (one) => [...owner(one), one.ctime && time(one.ctime)];
  if (first.workers) {
    const bars = new Map();
    for (const one of first.workers.filter(({ holds }) => holds)) {
      if (!bars.has(one.group)) bars.set(one.group, Array(one.of).fill(null));
      bars.get(one.group)[one.index] = one;
    }
    const part = (one, index, { length }) => make("span", {
      className: one ? "" : "free",
      title: `[${+(index / length).toFixed(4)}, ${+((index + 1) / length).toFixed(4)}) ${one ? owner(one).join(" ") : "free"}`,
    }, one ? owner(one)[0] ?? one.node : "");
    const workers = first.workers.map((one) => ({
      className: one.holds ? "holds" : "",
      cells: [one.holds ? `${one.index + 1} of ${one.of}` : "waits", ...origin(one), one.node],
    }));
    return [heading("Shard lock"),
      ...[...bars.values()].map((parts) => make("div", { className: "bar" }, ...parts.map(part))),
      table(["Range", "Host", "Process", "Since", "Node"], workers)];
  }
  if (first.kind === "semaphore") {
    const rows = first.contenders.map((one) => ({
      className: one.holds ? "holds" : "",
      cells: [one.holds ? "holds" : "waits", String(one.permits), ...origin(one), one.node],
    }));
    return [heading(`Semaphore, limit ${first.limit ?? "unknown"}: ${first.held} held, ${first.waiting} waiting`),
      table(["State", "Permits", "Host", "Process", "Since", "Node"], rows)];
  }
  if (first.claims) {
    const counts = [[first.items, first.items === 1 ? "item" : "items"], [first.claimed, "claimed"], [first.set_aside, "set aside"]]
      .filter(([count]) => count !== undefined).map(([count, what]) => `${count.toLocaleString("en")} ${what}`);
    const claims = first.claims.map((one) => ({ className: "holds", cells: [one.node, ...origin(one)] }));
    return [heading(`A work queue: ${counts.join(", ")}`),
      ...(claims.length > 0 ? [table(["Item", "Host", "Process", "Since"], claims)] : [])];
  }
  if (first.members) {
    const kind = first.kind.replace("_", " ");
    const rest = first.broken ? `broken: ${first.broken}` : `${first.waiting} waiting, ${first.missing ?? 0} missing`;
    const members = first.members.map((one) => ({ cells: [one.state, ...origin(one), one.node] }));
    return [heading(`A ${kind} for ${first.parties ?? "some"}: ${rest}`),
      table(["State", "Host", "Process", "Since", "Node"], members)];
  }
  if (first.kind === "member" && "id" in first) {
    const members = items.map((one) => ({ cells: [one.id, ...origin(one)] }));
    return [heading("Group"), table(["Member", "Data", "Process", "Since"], members)];
  }
  if (first.kind === "member") {
    const members = items.map((one) => ({ cells: [nameOf(one.path), ...origin(one)] }));
    return [heading("Ephemeral nodes"), table(["Node", "Owner", "Process", "Since"], members)];
  }
  const titles = { election: "Election", lock: "Lock", barrier: "A closed barrier", node: "Held" };
  const contenders = items.map((one) => ({
    className: one.holds ?? true ? "holds" : "",
    cells: [
      one.holds ?? true ? (one.kind === "election" ? "leads" : "holds") : "waits",
      ...origin(one), one.token, one.node ?? nameOf(one.path),
    ],
  }));
  const warnings = first.warning ? [make("p", { className: "warn" }, `Warning: ${first.warning}`)] : [];
  return [heading(titles[first.kind]), ...warnings,
    table(["State", "Host", "Process", "Since", "Token", "Node"], contenders)];
};

const drawWho = (items) => {
  const places = new Map();
  for (const item of items.filter(({ kind }) => kind !== "unknown" && kind !== "incomplete")) {
    if (!places.has(placeOf(item))) places.set(placeOf(item), []);
    places.get(placeOf(item)).push(item);
  }
  const gap = items.findLast(({ kind }) => kind === "incomplete");
  fill("who", ...[...places].flatMap(([place, found]) => participants(place, found)),
    ...(gap ? [make("p", { className: "faint" }, `The search for locks is incomplete: ${gap.error}`)] : []));
};

/** The line ending of `data`, or `undefined` if it has several kinds. A text area turns all of them into LF. */
const lineEndOf = (data) => {
  const kinds = new Set(data.match(/\r\n|\r|\n/g) ?? ["\n"]);
  return kinds.size === 1 ? [...kinds][0] : undefined;
};

/** Shows the data of `node`. Its buttons act on this node, whatever is selected by then. */
const drawData = (node) => {
  const { data, decoded: { formats, text }, stat } = node;
  const size = stat.data_length;
  const heading = make("h2", {}, size ? [`Data, ${size.toLocaleString("en")} bytes`, ...formats].join(", ") : "No data");
  const buttons = [];
  if (state.writable) {
    const button = (text, action, obstacle = "") =>
      make("button", { type: "button", onclick: () => action(node), disabled: obstacle !== "", title: obstacle }, text);
    const isPlain = data !== undefined && formats.length === 0 && lineEndOf(data) !== undefined;
    buttons.push(button("Edit", edit, isPlain ? "" : "Encoded data or mixed line endings: use zk edit"),
      button("New node", create), button("Delete", remove, stat.num_children > 0 ? "The node has children" : ""));
  }
  fill("data", heading, ...(size ? [make("pre", { tabIndex: 0 }, text)] : []), ...buttons);
};

const drawStat = ({ stat }) => {
  const rows = [
    ["Modified", `${time(stat.mtime)}, version ${stat.version}`],
    ["Created", time(stat.ctime)],
    ["Children", stat.num_children.toLocaleString("en")],
  ];
  if (stat.ephemeral_owner !== "0x0") rows.push(["Ephemeral owner", stat.ephemeral_owner]);
  fill("stat", make("h2", {}, "Node"),
    make("table", {}, ...rows.map(([name, value]) => make("tr", {}, make("th", { scope: "row" }, name), make("td", {}, value)))));
};

const drawCells = () => {
  if (state.path !== TOP) return fill("cells");
  const rows = state.cells.map(({ name, address, error, local, global }) => ({
    cells: [
      make("a", { href: `#${TOP}/${name}`, className: error ? "down" : "up" }, name),
      error ?? "reachable", [local && "local", global && "global"].filter(Boolean).join(", "), address,
    ],
  }));
  return fill("cells", table(["Cell", "State", "", "Servers"], rows));
};

const note = (text, isWarning = false) => {
  byId("note").textContent = text;
  byId("note").className = isWarning ? "warn" : "";
};

/** Says whether what is shown follows changes. */
const drawLive = () => {
  const cell = state.cells.find(({ name }) => name === cellOf(state.path));
  const problem = (!state.hasGateway && "no connection to the gateway")
    || (state.isLoading && "loading")
    || (cell?.error && `${cell.name} is down`)
    || (cell && !state.hasEvents && `no events; reloading every ${POLL_INTERVAL / 1000} s`);
  byId("live").textContent = problem || "live";
  byId("live").className = problem && problem !== "loading" ? "lost" : "";
};

const clearNode = () => ["who", "stat", ...(state.draft ? [] : ["data"])].forEach((id) => fill(id));

/** The paths with a running search for participants, and whether each has changed since its search began. */
const searches = new Map();

/** Shows the participants at and below `path`. A search reads many nodes, so only one runs for each path. */
const readWho = async (path) => {
  const isRunning = searches.has(path);
  searches.set(path, true);
  if (isRunning) return;
  while (searches.get(path) && path === state.path) {
    searches.set(path, false);
    const items = await request(url("who", path)).catch(({ message }) => [{ kind: "incomplete", error: message }]);
    // The stat is hidden if the node could not be read meanwhile.
    if (path === state.path && !byId("stat").hidden) drawWho(items);
  }
  searches.delete(path);
};

/** Reads the selected node again. */
const read = async () => {
  const { path } = state;
  const isNewest = newest("the selected node");
  if (path === TOP) return;
  try {
    const node = await request(`${url("zk", path)}?decode=true`);
    if (!isNewest()) return;
    state.isLoading = false;
    drawLive();
    note(node.reachable ? "" : `${cellOf(path)} is unreachable. Showing data from ${Math.round(node.age_ms / 1000)} s ago.`, !node.reachable);
    drawStat(node);
    if (!state.draft) drawData(node);
    else if (state.draft.stat.mzxid !== node.stat.mzxid) note("Another client has changed the data since you started editing.", true);
    readWho(path);
  } catch (error) {
    if (!isNewest()) return;
    state.isLoading = false;
    drawLive();
    clearNode();
    note(error.message, true);
  }
};

/** Shows the node in the page's URL. */
const show = async () => {
  const asked = pathInAddress().replace(/\/+$/, "");
  const path = isIn(asked, TOP) ? asked : TOP;
  const hasMoved = cellOf(path) !== cellOf(state.path) || !state.events;
  Object.assign(state, { path, draft: null, isLoading: path !== TOP });
  // The reply may take long, and until then nothing of the previous node may stay under the new title.
  clearNode();
  note("");
  byId("dialog").close();
  byId("title").textContent = path;
  byId("path").value = path;
  byId("cell").textContent = cellOf(path) ?? "all cells";
  document.title = `${path} – zkcells`;
  if (hasMoved) listen();
  drawLive();
  drawCells();
  drawTree();
  const above = [];
  for (let one = parent(path); isIn(one, TOP) && one !== TOP; one = parent(one)) above.unshift(one);
  await Promise.all([read(), ...above.map(open)]);
  drawTree();
  byId("tree").querySelector("[aria-selected=true]")?.scrollIntoView({ block: "nearest" });
};

const go = (path, isMove = false) => {
  const hash = `#${path.split("/").map(encodeURIComponent).join("/")}`;
  // Moving by keyboard must not add each row to the browser's history.
  if (isMove) {
    history.replaceState(null, "", hash);
    show();
  } else {
    location.hash = hash;
  }
};

// --- writes

const ask = (question, yes, withName, act) => {
  const dialog = byId("dialog");
  byId("question").textContent = question;
  byId("yes").textContent = yes;
  byId("refusal").textContent = "";
  byId("name").value = "";
  byId("name").hidden = !withName;
  dialog.onsubmit = async (event) => {
    event.preventDefault();
    try {
      await act(byId("name").value);
      dialog.close();
    } catch (error) {
      byId("refusal").textContent = error.message;
    }
  };
  dialog.showModal();
};

byId("no").addEventListener("click", () => byId("dialog").close());

const edit = (node) => {
  const { data, stat } = node;
  state.draft = node;
  const text = make("textarea", { value: data, rows: 16, ariaLabel: "Data" });
  const leave = () => {
    if (state.draft === node) state.draft = null;
    read();
  };
  const save = async () => {
    try {
      const body = text.value.replaceAll("\n", lineEndOf(data));
      await request(urlIfUnchanged(node), { method: "PUT", body });
      leave();
    } catch (error) {
      note(error.message, true);
    }
  };
  fill("data", make("h2", {}, `Data of version ${stat.version}`), text,
    make("button", { type: "button", onclick: save }, "Save"),
    make("button", { type: "button", onclick: leave }, "Cancel"));
  text.focus();
};

const create = ({ path }) => {
  ask(`New node under ${path}`, "Create", true, async (name) => {
    if (!name || name.includes("/")) throw new Error("enter a name without /");
    await request(url("zk", `${path}/${name}`), { method: "PUT" });
    go(`${path}/${name}`);
  });
};

const remove = ({ path, stat }) => {
  ask(`Delete ${path}?`, "Delete", false, async () => {
    await request(urlIfUnchanged({ path, stat }), { method: "DELETE" });
    go(parent(path));
  });
};

// --- changes

const readCells = async () => {
  try {
    const { cells, writable } = await request("v1/cells");
    const isNew = JSON.stringify(cells) !== JSON.stringify(state.cells);
    Object.assign(state, { cells, writable, hasGateway: true });
    byId("writable").hidden = !writable;
    drawLive();
    if (isNew) {
      drawCells();
      drawTree();
      if (state.path !== TOP) await read();
    }
  } catch {
    state.hasGateway = false;
    drawLive();
  }
};

/** Reloads the listings and the selected node if the changed paths affect them. */
const update = async (changed) => {
  const concerns = (directory) => changed.some((path) =>
    isIn(directory, path) || directory === parent(path) || directory === parent(parent(path)));
  const stale = [...state.open.keys()].filter(concerns);
  const isShown = changed.some((path) => isIn(path, state.path) || isIn(state.path, path));
  await Promise.all([...stale.map(list), isShown ? read() : undefined]);
  if (stale.length > 0) drawTree();
};

/** Follows the changes of the current cell. */
const listen = () => {
  state.events?.close();
  Object.assign(state, { events: null, hasEvents: false });
  const cell = cellOf(state.path);
  if (!cell || document.hidden) return;
  state.events = new EventSource(`v1/changes?path=${encodeURIComponent(`${TOP}/${cell}`)}`);
  state.events.addEventListener("changed", ({ data }) => {
    state.hasEvents = true;
    drawLive();
    update(JSON.parse(data));
  });
  state.events.addEventListener("error", () => {
    state.hasEvents = false;
    drawLive();
  });
};

/** Reads the selected node again if it has become readable or unreadable. A changed ACL causes no event. */
const checkAccess = async () => {
  try {
    const { ok } = await fetch(url("zk", state.path), { method: "HEAD" });
    const isShown = !byId("stat").hidden;
    if (ok !== isShown) await read();
  } catch {
    // `readCells` reports a missing gateway, and `read` a bad path.
  }
};

/** Reads the state of the cells, and, while no events arrive, everything shown for the current cell. */
const poll = async () => {
  await readCells();
  if (!state.events) return;
  if (state.hasEvents) {
    await checkAccess();
    return;
  }
  // After an error status, a browser does not reconnect by itself.
  if (state.events.readyState === EventSource.CLOSED) listen();
  await update([`${TOP}/${cellOf(state.path)}`]);
};

byId("go").addEventListener("submit", (event) => {
  event.preventDefault();
  go(byId("path").value.trim());
});

document.addEventListener("keydown", (event) => {
  if (event.key !== "/" || /INPUT|TEXTAREA/.test(document.activeElement.tagName)) return;
  event.preventDefault();
  byId("path").select();
});

// A browser has few connections for each site, and hidden pages need none.
document.addEventListener("visibilitychange", listen);
addEventListener("hashchange", show);

const start = async () => {
  await readCells();
  await show();
  for (;;) {
    await new Promise((resolve) => setTimeout(resolve, POLL_INTERVAL));
    if (!document.hidden) await poll();
  }
};
start();
