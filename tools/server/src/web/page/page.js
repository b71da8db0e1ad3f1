// The frame of the web UI: picks the view for the URL, and shows the cells, the user, and whether the view is live.
//
// A view is a function of the route and of a signal, which aborts when the user leaves. It returns its `element`, and
// optionally `cells()` that it shows, `status()` in place of "live", and `onStatus()` for news about the cells.

import { currentUser, setCredentials } from "./api.js";
import { clientsView } from "./clients.js";
import { compareView } from "./compare.js";
import { ask, button, byId, dialog, faint, fill, input, labelled, link, make, table, update, visible, warning } from "./dom.js";
import { forgetWrite } from "./editor.js";
import { POLL_INTERVAL, cellNamed, fleet, hasEvents, isConnecting, isDown, isSilent, reconnect, refreshers, startPolling } from "./fleet.js";
import { locksView } from "./locks.js";
import { forgetDirectory, nodeView } from "./node.js";
import { overview } from "./overview.js";
import { TOP, address, belowCell, cellOf, currentRoute, literal, parent } from "./paths.js";
import { searchView } from "./search.js";
import { restoreTheme, switchTheme } from "./theme.js";
import { forgetTree, refreshBranch, treeItem } from "./tree.js";
import { usageView } from "./usage.js";

const NAMED_VIEWS = new Map(Object.entries({ search: searchView, usage: usageView, locks: locksView, clients: clientsView }));

let [route, view, leaving] = [];

const viewOf = ({ pattern, path, parameters }) =>
  NAMED_VIEWS.get(parameters.view) ?? (pattern === TOP ? overview : path === null ? compareView : nodeView);

/** The views of the current path, with their keys and addresses. */
const tabs = () => {
  const { pattern, path } = route;
  const named = (key, name) => [key, name, NAMED_VIEWS.get(name.toLowerCase()), address(pattern, { view: name.toLowerCase() })];
  return [
    ["o", "Overview", overview, address(TOP)],
    ...(path && path !== TOP ? [["n", "Node", nodeView, address(pattern)]] : []),
    ["c", "Compare cells", compareView, address(path === null ? pattern : `${TOP}/*${belowCell(pattern)}`)],
    named("s", "Search"), named("u", "Usage"), named("l", "Locks"), named("t", "Clients"),
  ];
};

/** The address of the same view for another pattern. */
const sameViewOf = (pattern) => {
  const { view: name, name: text, data } = route.parameters;
  if (name !== "clients") return address(pattern, { view: name, name: text, data });
  // The clients depend only on the cell.
  const isOtherCell = cellOf(pattern) && cellOf(pattern) !== cellOf(route.pattern) && belowCell(pattern) === belowCell(route.pattern);
  return address(pattern, isOtherCell ? { view: name, of: "servers" } : {});
};

const drawTitle = () => {
  const names = route.pattern.split("/");
  const crumb = (name, index) => {
    const text = route.path === null ? name : literal(name) ?? name;
    return ["/", index === names.length - 2 ? make("bdi", {}, visible(text)) : link(sameViewOf(names.slice(0, index + 2).join("/")), text)];
  };
  fill(byId("title"), visible(names[0]), names.slice(1).flatMap(crumb));
  byId("path").value = route.pattern;
  document.title = `${visible(route.pattern)} – zkcells`;
  const tab = ([key, name, one, href]) =>
    make("a", { href, title: `Press ${key}`, ariaCurrent: one === viewOf(route) ? "page" : null }, name);
  update(byId("tabs"), tabs().map(tab));
};

const drawCells = () => {
  const current = cellNamed(cellOf(route.pattern))?.name;
  const item = ({ name, state, error }) => {
    const known = fleet.hasGateway ? state : "unknown";
    const label = make("a", {
      href: sameViewOf(`${TOP}/${name}${belowCell(route.pattern)}`),
      className: `state ${known}`, title: visible(`${name}: ${error ?? known}`), ariaCurrent: name === current ? "true" : null,
    }, name, known !== "up" && make("small", {}, ` ${known}`));
    return treeItem({ path: `${TOP}/${name}` }, label, route.path, drawCells);
  };
  const wanted = byId("cell-filter").value.trim().toLowerCase();
  const cells = [...fleet.cells.values()].filter(({ name }) => name.toLowerCase().includes(wanted));
  update(byId("cells"), cells.map(item), wanted && cells.length === 0 && make("li", { className: "note" }, "No such cell"));
};

/** Returns why the view does not follow changes, or else "live". */
const liveness = () => {
  const cells = view.cells?.() ?? [];
  const down = cells.filter(isDown);
  if (!fleet.hasGateway) return "no connection to the gateway";
  if (view.status?.()) return view.status();
  if (down.some(isSilent)) return `no reply from ${down.length === 1 ? down : `${down.length} cells`}`;
  if (down.length > 0) return down.length === 1 ? `${down} is down` : `${down.length} cells are down`;
  if (!hasEvents() || !cells.every((name) => fleet.watched.has(name))) {
    return isConnecting() ? "loading" : `no events; reloading every ${POLL_INTERVAL / 1000} s`;
  }
  return [...refreshers].map(({ problem }) => problem).find(Boolean) ?? "live";
};

const drawStatus = () => {
  const text = liveness();
  update(byId("live"), text);
  byId("live").className = text === "live" ? "live" : /down|^no /.test(text) ? "lost" : "";
  byId("writable").hidden = !fleet.writable;
  const down = (view.cells?.() ?? []).filter(isDown).map((name) => `${name}${isSilent(name) ? "" : " is down"}: ${cellNamed(name).error}.`);
  const problems = fleet.hasGateway ? down : ["The gateway does not respond."];
  update(byId("outage"), problems.length > 0 && visible(`${problems.join(" ")} What is shown may be out of date.`));
  byId("outage").hidden = problems.length === 0;
  drawCells();
  view.onStatus?.();
};

const show = () => {
  leaving?.abort();
  leaving = new AbortController();
  route = currentRoute();
  const hadFocus = byId("view").contains(document.activeElement) || document.activeElement === byId("path");
  if (viewOf(route) !== nodeView) forgetDirectory();
  view = viewOf(route)(route, leaving.signal);
  // Nothing of the previous view may stay under the new title.
  fill(byId("view"), view.element);
  view.onShown?.(hadFocus);
  drawTitle();
  drawStatus();
  // The tree has no watches. A create or a delete ends with a visit to the node or its parent.
  if (route.path) [route.path, parent(route.path)].forEach(refreshBranch);
};

const drawUser = () => fill(byId("user"), currentUser() ? `Forget ${visible(currentUser(), 30)}` : "Authenticate");

const switchUser = (user, password) => {
  setCredentials(user, password);
  forgetDirectory();
  forgetTree();
  forgetWrite();
  drawUser();
  show();
  reconnect();
};

const authenticate = () => {
  const user = input({ required: true, maxLength: 100, pattern: "[^:]+", title: "A name without a colon" });
  const password = input({ type: "password", maxLength: 150 });
  ask("Digest credentials", [
    labelled("User", user), labelled("Password", password),
    faint("ZooKeeper accepts any password; a wrong one just grants nothing. This page forgets it on reload."),
    !isSecureContext && warning("This connection has no TLS, so the password is sent in plain text."),
  ], make("button", {}, "Authenticate"), () => switchUser(user.value, password.value));
};

const showKeys = () => {
  const keys = [["/", "Enter a path or a pattern"], ...tabs(), ["p", "Go to the parent"], ["f", "Filter the children, or the cells"],
    ["↑ ↓ Page Up, Page Down, Home, End", "Move among the children"], ["Enter, →", "Open a child"], ["←", "Leave a directory"]];
  const opened = dialog("Keyboard shortcuts", table("Keys", ["Key", "Action"], keys.map(([key, action]) => ({ cells: [key, action] }))),
    make("div", { className: "buttons" }, button("Close", () => opened.close())));
};

byId("user").onclick = () => (currentUser() ? switchUser() : authenticate());
byId("help").onclick = showKeys;
byId("theme").onclick = switchTheme;
byId("cell-filter").oninput = drawCells;
byId("go").onsubmit = (event) => {
  event.preventDefault();
  location.hash = sameViewOf(byId("path").value.trimStart());
};

document.addEventListener("keydown", (event) => {
  const isTyping = /INPUT|TEXTAREA|SELECT/.test(document.activeElement.tagName);
  if (event.key === "Escape" && isTyping && !document.querySelector("dialog")) document.activeElement.blur();
  if (isTyping || event.ctrlKey || event.altKey || event.metaKey || document.querySelector("dialog")) return;
  const go = (hash) => () => location.assign(hash);
  const action = new Map([
    ["/", () => byId("path").select()],
    ["?", showKeys],
    ["f", () => byId("filter")?.select()],
    ["p", route.pattern !== TOP && go(sameViewOf(parent(route.pattern)))],
    ...tabs().map(([key, , , href]) => [key, go(href)]),
  ]).get(event.key);
  if (!action) return;
  event.preventDefault();
  action();
});

addEventListener("hashchange", show);
fleet.onStatus = drawStatus;
restoreTheme();
drawUser();
show();
startPolling();
