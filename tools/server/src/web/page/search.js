// The search by name and data, and the progress of any scan of subtrees. A scan is not live.

import { stream } from "./api.js";
import { age, button, counted, faint, input, labelled, link, make, size, table, time, update, visible, warning } from "./dom.js";
import { follow } from "./fleet.js";
import { address, addressOfNode } from "./paths.js";

const MAX_ROWS = 2000;
const MAX_ERRORS = 5;

/**
 * Runs a scan of `searches.rs` with `handlers` for its results. Returns its progress `element`, its `cells` and its
 * `status`. The elements of the `results` are removed if no node matches the pattern.
 */
export const startScan = (route, query, signal, handlers, results) => {
  const [text, problems, cancelled] = [make("span", { className: "summary" }), make("div", {}), new AbortController()];
  const [nodes, running, errors] = [new Map(), new Set(), []];
  const cancel = button("Cancel", () => cancelled.abort());
  let [state, errorCount] = ["Reading", 0];
  const draw = () => {
    const total = [...nodes.values()].reduce((sum, one) => sum + one, 0);
    const rest = running.size === 0 ? "" : `; not finished: ${[...running].join(", ")}`;
    text.textContent = `${state}: ${counted(total, "node")} in ${counted(nodes.size, "cell")}${rest}.`;
    const more = Math.max(errorCount, errors.length) - MAX_ERRORS;
    update(problems, errors.slice(0, MAX_ERRORS).map((error) => warning(`Incomplete: ${error}`)), more > 0 && faint(`and ${counted(more, "other error")}`));
  };
  const progress = (event) => nodes.set(event.cell, event.nodes);
  stream(route, query, AbortSignal.any([signal, cancelled.signal]), {
    ...handlers,
    progress,
    cells: (cells) => cells.forEach((cell) => running.add(cell) && nodes.set(cell, 0)),
    failed: ({ error }) => errors.push(error),
    done: (event) => progress(event) && running.delete(event.cell) && (errorCount += event.errors),
    paused: draw,
  }).catch((error) => cancelled.signal.aborted || errors.unshift(error.message)).then(() => {
    state = cancelled.signal.aborted ? "Cancelled" : running.size > 0 || nodes.size === 0 ? "Failed" : `Read at ${time(Date.now())}`;
    cancel.remove();
    draw();
    if (running.size > 0 || nodes.size === 0 || errors.length > 0 || [...nodes.values()].some((count) => count > 0)) return;
    update(problems, warning(`${query.pattern}: no such node`));
    results.forEach((element) => element.remove());
  });
  draw();
  return {
    element: make("div", {}, make("p", { className: "choices" }, text, cancel), problems),
    cells: () => [...nodes.keys()],
    status: () => (state === "Reading" ? "reading" : "not live"),
  };
};

export const searchView = ({ pattern, parameters: { name = "", data = "" } }, signal) => {
  const fields = [name, data].map((value) => input({ value, type: "search", maxLength: 250 }));
  const onsubmit = (event) => {
    event.preventDefault();
    const wanted = address(pattern, { view: "search", name: fields[0].value, data: fields[1].value });
    if (location.hash === wanted) dispatchEvent(new Event("hashchange"));
    else location.hash = wanted;
  };
  const form = make("form", { className: "choices", onsubmit, role: "search" },
    labelled("Name contains", fields[0]), labelled("Data contains", fields[1]), make("button", { className: "primary" }, "Search"));
  const onShown = () => fields[data && !name ? 1 : 0].focus();
  follow({});
  if (!name && !data) {
    const hint = faint("A search ignores case, and reads every node below this path. It does not unpack compressed data.");
    return { element: make("div", {}, form, hint), onShown, status: () => "not live" };
  }
  const [heading, results] = [make("h2", {}, "No results"), table("Results", ["Path", ">Size", ">Changed", "Data"], [])];
  let found = 0;
  const node = ({ path, stat, excerpt: [before, match, after] }) => {
    found += 1;
    heading.textContent = counted(found, "result") + (found > MAX_ROWS ? `, of which the first ${MAX_ROWS} are shown` : "");
    if (found > MAX_ROWS) return;
    const excerpt = make("code", {}, visible(before), match && make("mark", {}, visible(match)), visible(after));
    const cells = [link(addressOfNode(path), path), size(stat.data_length), age(stat.mtime), excerpt];
    results.querySelector("tbody").append(make("tr", {}, cells.map((cell, index) => make("td", { className: index % 3 ? "number" : "" }, cell))));
  };
  const scan = startScan("search", { pattern, name, data }, signal, { node }, [heading, results]);
  return { ...scan, element: make("div", {}, form, scan.element, heading, results), onShown };
};
