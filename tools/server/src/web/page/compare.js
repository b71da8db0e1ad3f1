// The nodes that match a pattern: one node side by side in all cells, or the drift of several nodes.

import { isTransient } from "./api.js";
import { diff, diffElement } from "./diff.js";
import { age, badge, counted, faint, input, labelled, link, make, size, update, warning } from "./dom.js";
import { driftReport, fieldTable, loadDrift } from "./drift.js";
import { RECHECK, Refresher, follow, isDown, isSilent, loadCells } from "./fleet.js";
import { TOP, address, addressOfNode, belowCell, cellOf, currentRoute, literal, setParameters } from "./paths.js";

/** With more cells than this, cells with equal data share a column by default. */
const MAX_COLUMNS = 8;
/** How many lines of a node are compared. */
const MAX_LINES = 20_000;
/** Nodes above this size in bytes are read again only after an event. */
const MAX_RECHECKED = 1 << 16;

/** Groups nodes with equal data. The largest group comes first. */
const variants = (nodes) => [...Map.groupBy(nodes, ({ sha256 }) => sha256).values()].sort((one, other) => other.length - one.length);

/** The nodes of the cells that are up. What a cell had before it went down is no longer a fact. */
const nodesOf = (results) => [...results].flatMap(([cell, result]) => (isDown(cell) ? [] : result?.items ?? []));

/** Returns why `cell` is not compared, or null if it is. */
const obstacle = (cell, result) => {
  if (isDown(cell)) return isSilent(cell) ? "no reply" : "down";
  if (!result) return "loading";
  return result.errors.length > 0 && result.items.length === 0 ? "unknown" : null;
};

/** Explains why a cell has no nodes. */
const absence = (cell, result) => {
  const why = obstacle(cell, result) ?? "missing";
  return badge(why, { down: "down", loading: "" }[why] ?? "degraded");
};

/** Returns how many different values `nodes` have in the compared fields, or null if `drift` does not cover them all. */
const countValues = (nodes, drift) => {
  const cells = nodes.map(({ path }) => cellOf(path));
  if (!drift || drift.truncated || !cells.every((cell) => drift.cells.includes(cell))) return null;
  const valuesOf = (cell) => drift.fields.map(({ values }) => values.findIndex((one) => one.cells.includes(cell))).join();
  return new Set(cells.map(valuesOf)).size;
};

/** Says in how many cells the node is, how it differs, and which cells are unknown. */
const summaryOf = (results, nodes, variantCount, valueCount) => {
  const skipped = [...results].filter((one) => obstacle(...one)).map((one) => `${one[0]} (${obstacle(...one)})`);
  let verdict = `, with ${valueCount ?? variantCount} different values`;
  if (variantCount < 2) verdict = nodes.length > 1 ? ", with equal data" : "";
  else if (valueCount === 1) verdict = ", with no difference in the compared fields";
  const rest = skipped.length > 0 ? ` Not compared: ${skipped.join(", ")}.` : "";
  return make("p", { className: "summary" }, `Found in ${nodes.length} of ${counted(results.size - skipped.length, "cell")}${verdict}.${rest}`);
};

const sideBySide = (results, below, isGrouped, drift) => {
  const nodes = nodesOf(results);
  const groups = variants(nodes);
  const valueCount = countValues(nodes, drift);
  const isAlike = valueCount === 1;
  const linesOf = ([node]) => node.decoded.text.replace(/\n$/, "").split("\n", MAX_LINES);
  const reference = groups.length > 0 ? linesOf(groups[0]) : [];
  const diffs = groups.map((group) => diff(isAlike ? linesOf(group) : reference, linesOf(group)));
  const varying = new Set(diffs.flat().filter(({ kind }) => kind === "-").map(({ from }) => from));
  diffs[0] = reference.map((text, index) => ({ kind: varying.has(index) ? "~" : " ", text }));
  const outliers = new Set(drift?.fields.flatMap(({ values }) => values.filter(({ outlier }) => outlier).flatMap(({ cells }) => cells)));
  const column = (group) => {
    const [{ stat, decoded, path }] = group;
    const index = groups.findIndex((one) => one.includes(group[0]));
    const looksEqual = index > 0 && !isAlike && diffs[index].every(({ kind }) => kind === " ");
    return make("section", { className: "card", ariaLabel: cellOf(path) },
      make("h2", {}, group.map((node) => link(addressOfNode(node.path), cellOf(node.path))),
        groups.length > 1 && !isAlike && index === 0 && badge(groups[1].length < groups[0].length ? "most common" : "reference", ""),
        outliers.has(cellOf(path)) && badge("outlier", "degraded")),
      make("p", { className: "faint" }, [size(stat.data_length), ...decoded.formats].join(", "), group.length === 1
        && [`, version ${stat.version}, ${counted(stat.num_children, "child", "children")}, changed `, age(stat.mtime), " ago"]),
      looksEqual && faint(reference.length < MAX_LINES ? "The stored bytes differ, but not the decoded text." : `The first ${counted(MAX_LINES, "line")} are equal.`),
      stat.data_length > 0 || index > 0 ? diffElement(`Data in ${cellOf(path)}`, diffs[index]) : faint("No data."));
  };
  const empty = (cell, result) => make("section", { className: "card", ariaLabel: cell },
    make("h2", {}, link(addressOfNode(`${TOP}/${cell}${below}`), cell), absence(cell, result)),
    !isDown(cell) && result?.errors.map(warning));
  const ordered = [...results].sort(([one], [other]) => isGrouped && outliers.has(other) - outliers.has(one));
  const columns = ordered.flatMap(([cell, result]) => {
    const node = nodes.find(({ path }) => cellOf(path) === cell);
    if (!node) return [empty(cell, result)];
    return isGrouped ? groups.filter(([first]) => first === node).map(column) : [column([node])];
  });
  return [summaryOf(results, nodes, groups.length, valueCount),
    nodes.some(({ stat }) => stat.num_children > 0) && faint("Children are not compared, unless you include descendants."),
    drift && fieldTable(drift), make("div", { className: "columns" }, columns)];
};

const option = (text, properties) => make("label", { className: "option" }, input({ type: "checkbox", ...properties }), text);

/** Opens this view again, with other parameters. */
const reopen = (changes) => {
  const { pattern, parameters } = currentRoute();
  location.replace(address(pattern, { ...parameters, ...changes }));
};

/** The choices of what is compared: the matching nodes or their subtrees, and which fields. */
const choices = ({ descendants, ignore }, ...others) => make("div", { className: "choices" },
  option("Include descendants", { checked: descendants, onchange: () => reopen({ descendants: String(!descendants) }) }),
  others,
  labelled("Ignore fields", input({ value: ignore, title: "Such as site,db.host", onchange: ({ target }) => reopen({ ignore: target.value }) })));

const driftView = (query, signal) => {
  const { pattern, descendants } = query;
  const content = make("div", {}, faint("Comparing"));
  const names = belowCell(pattern).split("/");
  const firstWildcard = names.findIndex((name) => literal(name) === null);
  const top = literal(names.slice(0, firstWildcard < 0 ? undefined : firstWildcard).join("/")) ?? "";
  let shown = null;
  let isRefused = false;
  const show = (result) => {
    // During a reload, the previous result is better than one that lacks the slow cells.
    if (!result.isFinal && shown?.isFinal) return;
    shown = result;
    isRefused = false;
    update(content, driftReport(result, top, descendants));
  };
  const load = (changed, aborted) => loadDrift(query, aborted, show).catch((error) => {
    if (!aborted.aborted && (!isTransient(error) || !shown)) {
      isRefused = true;
      update(content, warning(error.message));
    }
    throw error;
  });
  const cells = () => shown?.all ?? [];
  // Each reload reads all cells.
  const refresher = new Refresher({ load, cells, idle: 4 });
  signal.addEventListener("abort", () => refresher.stop());
  follow({ pattern });
  let down = "";
  const onStatus = () => {
    const before = down;
    down = cells().filter(isDown).join();
    if (down !== before && !isRefused) update(content, driftReport(shown, top, descendants));
  };
  return { element: make("div", {}, choices(query), content), cells, onStatus, status: () => isRefused && "not live" };
};

const sideBySideView = ({ pattern, parameters }, query, below, signal) => {
  const results = new Map();
  const content = make("div", {});
  let group = parameters.group;
  /** The latest comparison of fields: the `hashes` of its data, its `drift`, and whether it `isFinal`. */
  let compared = {};
  const grouping = option("Group cells with equal data", {
    onchange: () => {
      group = String(grouping.control.checked);
      setParameters({ group });
      draw();
    },
  });
  const hashes = () => nodesOf(results).map(({ path, sha256 }) => path + sha256).join();
  const draw = () => {
    grouping.control.checked = group ? group === "true" : results.size > MAX_COLUMNS;
    update(content, sideBySide(results, below, grouping.control.checked, compared.hashes === hashes() ? compared.drift : null));
  };
  const compareFields = async (aborted) => {
    const current = hashes();
    if ((compared.isFinal && compared.hashes === current) || variants(nodesOf(results)).length < 2) return;
    await loadDrift(query, aborted, ({ nodes: [node], cells: covered, truncated }) => {
      compared = { hashes: current, drift: node && { ...node, cells: covered, truncated }, isFinal: false };
      draw();
    });
    compared.isFinal = true;
  };
  const cells = () => [...results.keys()];
  const rechecked = () => cells().filter((cell) => !(results.get(cell)?.items[0]?.stat.data_length > MAX_RECHECKED)).map((cell) => `${TOP}/${cell}`);
  const expanded = (changed) => changed.flatMap((path) => (path === RECHECK ? rechecked() : [path]));
  const load = (changed, aborted) => loadCells("match", pattern, results, expanded(changed), aborted, draw)
    .finally(() => compareFields(aborted))
    .catch((error) => {
      if (!aborted.aborted && (!isTransient(error) || results.size === 0)) update(content, warning(error.message));
      throw error;
    });
  const refresher = new Refresher({ load, cells, idle: 2, rechecks: true });
  signal.addEventListener("abort", () => refresher.stop());
  follow({ pattern });
  const element = make("div", {}, choices(query, grouping), content);
  return { element, cells, status: () => results.size === 0 && content.hasChildNodes() && "not live" };
};

export const compareView = (route, signal) => {
  const below = literal(belowCell(route.pattern));
  const descendants = (route.parameters.descendants ?? String(below === null)) === "true";
  const query = { pattern: route.pattern, descendants, ignore: route.parameters.ignore ?? "" };
  return below === null || descendants ? driftView(query, signal) : sideBySideView(route, query, below, signal);
};
