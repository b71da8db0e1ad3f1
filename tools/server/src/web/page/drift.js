// Drift between cells, as in `zk diff PATTERN`. The gateway decides what is drift; this file only arranges it.

import { stream } from "./api.js";
import { badge, counted, faint, link, make, table, visible, warning } from "./dom.js";
import { fleet, isDown, isSilent } from "./fleet.js";
import { TOP, address, addressOfNode, escape, isIn } from "./paths.js";

/** With more cells than this, a list names only the first ones. */
const MAX_NAMED_CELLS = 8;
/** How many values are shown for a field on which most cells do not agree. */
const MAX_VALUES = 5;
/** How many differences are named for a group of cells. */
const MAX_NAMED_DIFFERENCES = 3;
const MAX_ERRORS = 10;

/**
 * Compares the cells, and calls `show` with each result: the `drift` event, the `errors`, and the cells that are
 * `absent` from it. It does not wait for cells that are down. Throws if a cell could not be reached.
 */
export const loadDrift = async (query, signal, show) => {
  const enough = new AbortController();
  const errors = [];
  const loading = new Set();
  let all = [];
  let result = null;
  const handlers = {
    cells: (cells) => {
      all = cells;
      cells.forEach((cell) => loading.add(cell));
    },
    failed: (event) => errors.push(event),
    done: ({ cell }) => loading.delete(cell),
    drift: (event) => {
      const absent = all.filter((cell) => !event.cells.includes(cell));
      const isAccountedFor = (cell) => isDown(cell) || errors.some((error) => error.cell === cell && !loading.has(cell));
      result = { ...event, all, absent, errors, isFinal: absent.every(isAccountedFor) };
      show(result);
      if (result.isFinal) enough.abort();
    },
  };
  await stream("drift", query, AbortSignal.any([signal, enough.signal]), handlers).catch((error) => {
    if (!enough.signal.aborted) throw error;
  });
  signal.throwIfAborted();
  if (!result?.isFinal || errors.some(({ cell, unavailable }) => unavailable && !isDown(cell))) throw new Error("some cells could not be read");
};

const pathLink = (path) => link(address(`${TOP}/*${escape(path)}`), path || "/");

const cellList = (cells, path) => {
  const links = (some) => some.flatMap((cell) => [link(addressOfNode(`${TOP}/${cell}${path}`), cell), " "]);
  if (cells.length <= MAX_NAMED_CELLS) return make("span", { className: "cells" }, links(cells));
  return make("details", { className: "cells" }, make("summary", {}, counted(cells.length, "cell")), links(cells));
};

const hasMajority = ({ values }) => values.some(({ outlier }) => outlier);

/** The rows of one field: its outliers from the rarest value on, and then the value of most cells. */
const fieldRows = (path, field) => {
  const values = hasMajority(field) ? field.values.toReversed() : field.values.slice(0, MAX_VALUES);
  const verdict = ({ outlier }) => {
    if (outlier) return badge("outlier", "degraded");
    return hasMajority(field) ? badge("majority", "") : badge("no majority", "degraded");
  };
  const rows = values.map((one, index) => [
    index === 0 ? make("code", {}, visible(field.name)) : "",
    one.value === null ? make("i", {}, "missing") : make("code", {}, visible(one.value)),
    verdict(one),
    cellList(one.cells, path),
  ]);
  if (values.length < field.values.length) rows.push(["", "…", "", counted(field.values.length - values.length, "more value")]);
  return rows;
};

/** The table of the fields of one node that differ. */
export const fieldTable = ({ path, fields }) => fields.length > 0 && table("Fields that differ", ["Field", "Value", "Verdict", "Cells"],
  fields.flatMap((field) => fieldRows(path, field)).map((cells) => ({ cells })));

/** Groups the cells that deviate in the same way. Those with the most deviations come first, and those with none last. */
const groupsOf = (cells, drifts) => {
  const deviations = new Map(cells.map((cell) => [cell, []]));
  drifts.forEach(({ path, field }, number) => field.values.forEach(({ cells: holders, value, outlier }, index) => {
    if (hasMajority(field) && !outlier) return;
    for (const cell of holders) deviations.get(cell)?.push({ key: `${number}.${index}`, path, name: field.name, value, outlier });
  }));
  const groups = Map.groupBy(cells, (cell) => deviations.get(cell).map(({ key }) => key).join());
  const outliers = (group) => group.deviations.filter(({ outlier }) => outlier).length;
  return [...groups.values()].map((members) => ({ members, deviations: deviations.get(members[0]) }))
    .sort((one, other) => outliers(other) - outliers(one) || other.deviations.length - one.deviations.length);
};

const describe = ({ path, name, value }) => {
  const state = visible(value ?? "missing");
  const text = value === "exists" && name === "(node)" ? " exists" : ` is ${state}`;
  return make("div", {}, pathLink(path), !["(node)", "(data)"].includes(name) && `: ${visible(name)}`, text);
};

/** Returns the badge for a path or cell without drift. It is green only if `isCertain`. */
const noDrift = ({ cells, paths, truncated }, isCertain) => {
  if (paths === 0 || cells.length < 2) return badge("nothing to compare", "");
  return truncated ? badge("none listed", "") : badge("no drift", isCertain ? "up" : "");
};

const cellTable = (result, drifts, top) => {
  const { cells, absent, errors } = result;
  const hasErrors = (cell) => errors.some((error) => error.cell === cell);
  const row = (members, verdict, details = "") => members.length > 0 && { cells: [cellList(members, top), verdict, details] };
  // A cell that has gone down since it was read may have changed.
  const live = cells.filter((cell) => !isDown(cell));
  // The global cell need not have any of the nodes.
  const isCertain = live.filter((cell) => !hasErrors(cell) && cell !== "global").length > 1;
  const rows = groupsOf(live, drifts).flatMap(({ members, deviations }) => {
    if (deviations.length === 0) {
      return [
        row(members.filter(hasErrors), badge("partly read", "degraded")),
        row(members.filter((cell) => !hasErrors(cell)), noDrift(result, isCertain)),
      ];
    }
    const more = deviations.length - MAX_NAMED_DIFFERENCES;
    const details = [...deviations.slice(0, MAX_NAMED_DIFFERENCES).map(describe), more > 0 && make("small", {}, `and ${more} more`)];
    return row(members, badge(deviations.some(({ outlier }) => outlier) ? "outlier" : "no majority", "degraded"), details);
  });
  const reachable = absent.filter((cell) => !isDown(cell));
  return table("Groups of equal cells", ["Cells", "Verdict", "Differences"], [
    row([...absent, ...cells].filter((cell) => isDown(cell) && !isSilent(cell)), badge("down", "down")),
    row([...absent, ...cells].filter(isSilent), badge("no reply", "degraded")),
    row(reachable.filter(hasErrors), badge("not compared", "degraded")),
    row(reachable.filter((cell) => !hasErrors(cell)), badge("loading", "")),
    ...rows,
  ].filter(Boolean));
};

const pathTable = (result, hasDescendants) => {
  const { cells, nodes, absent, errors } = result;
  const hasDrift = ({ fields }) => fields.length > 0;
  const drifted = nodes.filter(hasDrift);
  const lacked = drifted.filter(({ fields }) => fields[0].name === "(node)");
  const row = (node) => {
    let verdict = noDrift(result, hasDescendants && absent.length === 0 && errors.length === 0 && !cells.some(isDown));
    if (lacked.some(({ path }) => isIn(node.path, path))) verdict = badge("no drift where it exists", "");
    if (drifted.some(({ path }) => isIn(path, node.path))) verdict = badge(hasDrift(node) ? "drift" : "drift below", "degraded");
    return { cells: [pathLink(node.path), verdict] };
  };
  const sorted = nodes.toSorted((one, other) => (one.path < other.path ? -1 : 1));
  return table("Compared paths", ["Path", "Verdict"], sorted.map(row));
};

/** Shows a result of `loadDrift`. The names of cells link to their node `top`. */
export const driftReport = (result, top, hasDescendants) => {
  const { cells, paths, drifted, truncated, nodes, errors } = result;
  const drifts = nodes.flatMap(({ path, fields }) => fields.map((field) => ({ path, field })));
  drifts.sort((one, other) => hasMajority(other.field) - hasMajority(one.field));
  const rows = drifts.flatMap(({ path, field }) => fieldRows(path, field).map((row, index) => ({ cells: [index === 0 ? pathLink(path) : "", ...row] })));
  const messages = new Set(errors.filter(({ cell }) => !isDown(cell)).map(({ error }) => error));
  return [
    make("p", { className: "summary" }, `${counted(paths, "path")} compared in ${counted(cells.length, "cell")}, ${drifted} with drift.`),
    [...messages].slice(0, MAX_ERRORS).map(warning),
    truncated && warning("Only the first differences are shown; be more specific."),
    drifts.some(({ field }) => field.name === "(hash)") && faint("Binary and large nodes are compared by their hashes. zk diff compares their fields."),
    hasDescendants && faint("Ephemeral nodes are not compared."),
    cells.includes("global") && faint("A node that is missing in global is not drift, because that cell normally has different nodes."),
    make("h2", {}, "Cells"),
    cellTable(result, drifts, top),
    rows.length > 0 && [make("h2", {}, "Drift"), table("Fields that differ", ["Path", "Field", "Value", "Verdict", "Cells"], rows)],
    rows.length > 0 && fleet.writable && faint("To fix a field, click a cell that has the wrong value. Then choose Edit, Review changes, and Change several cells."),
    nodes.length > 0 && [make("h2", {}, "Paths"), pathTable(result, hasDescendants)],
    nodes.length < paths && faint(`${counted(paths - nodes.length, "more path")} not listed.`),
  ].flat();
};
