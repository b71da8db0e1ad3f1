// The list of cells, in which each cell expands to a tree of its nodes. Children are read when their parent is expanded.

import { request, requestNode } from "./api.js";
import { button, counted, link, make, visible } from "./dom.js";
import { addressOfNode, nameOf } from "./paths.js";

/** The most children that are listed below one node. The Node view has all. */
const MAX_CHILDREN = 200;
/** How long a read may take, in milliseconds. A browser has only six connections to the gateway. */
const READ_TIMEOUT = 10_000;

/** The expanded nodes by path. Each has its `children` and the number of `more`, or an `error`, or neither while it loads. */
const expanded = new Map();

const read = async (path, signal) => {
  const { children: names } = await requestNode("zk", path, { signal });
  const paths = names.toSorted().slice(0, MAX_CHILDREN).map((name) => `${path}/${name}`);
  // Without stats, every child can be expanded.
  const stats = paths.length > 0 ? await request("stat", { json: { paths }, signal }).catch(() => []) : [];
  const children = paths.map((child, index) => ({ path: child, isLeaf: stats[index]?.num_children === 0 }));
  return { children, more: names.length - paths.length };
};

const load = async (path, branch) => {
  branch.loading?.abort();
  const loading = new AbortController();
  branch.loading = loading;
  const signal = AbortSignal.any([loading.signal, AbortSignal.timeout(READ_TIMEOUT)]);
  const { children, more, error } = await read(path, signal).catch((thrown) => ({ error: thrown.message }));
  if (!loading.signal.aborted) Object.assign(branch, { children, more, error });
};

/** Collapses all nodes, because another user may not see their children. */
export const forgetTree = () => expanded.clear();

/** Reads the children of `path` again, if it is expanded. */
export const refreshBranch = (path) => expanded.has(path) && load(path, expanded.get(path));

const toggle = async (path, redraw) => {
  if (expanded.has(path)) {
    [...expanded.keys()].filter((one) => one === path || one.startsWith(`${path}/`)).forEach((one) => expanded.delete(one));
  } else {
    expanded.set(path, {});
    redraw();
    await refreshBranch(path);
  }
  redraw();
};

/** The list item of the node `path`: its `label`, and its children if it is expanded. `current` is the path of the view. */
export const treeItem = ({ path, isLeaf }, label, current, redraw) => {
  const branch = expanded.get(path);
  const toggler = isLeaf && !branch ? make("span", { className: "toggle" }) : Object.assign(button("", () => toggle(path, redraw), "toggle"),
    { ariaLabel: `Children of ${visible(path)}`, ariaExpanded: String(Boolean(branch)) });
  const child = (node) => {
    const name = nameOf(node.path);
    const anchor = Object.assign(link(addressOfNode(node.path), name), { title: visible(name), ariaCurrent: node.path === current ? "page" : null });
    return treeItem(node, anchor, current, redraw);
  };
  const note = (text) => make("li", { className: "note" }, text);
  return make("li", {}, make("div", {}, toggler, label), branch && make("ul", {},
    branch.children?.map(child) ?? note(visible(branch.error ?? "Loading")),
    branch.children?.length === 0 && note("No children"),
    branch.more > 0 && note(link(addressOfNode(path), counted(branch.more, "more child", "more children")))));
};
