// The nodes that match a pattern: one node side by side in all cells, or a matrix of several nodes.

import { isTransient } from "./api.js";
import { diff, diffElement } from "./diff.js";
import { age, badge, counted, faint, input, link, make, size, table, update, visible, warning } from "./dom.js";
import { RECHECK, Refresher, follow, isDown, loadCells } from "./fleet.js";
import { TOP, address, addressOfNode, belowCell, cellOf, escape, literal, setParameters } from "./paths.js";

/** With more cells than this, cells with equal data share a column by default. */
const MAX_COLUMNS = 8;
/** The size of the matrix, in rows times cells. */
const MAX_FIELDS = 4000;
/** How many values are shown for a field on which most cells do not agree. */
const MAX_VALUES = 3;
/** How many lines of a node are compared. */
const MAX_LINES = 20_000;
/** Nodes above this size in bytes are read again only after an event. */
const MAX_RECHECKED = 1 << 16;

/** Groups nodes with equal data. The largest group comes first. */
const variants = (nodes) => [...Map.groupBy(nodes, ({ sha256 }) => sha256).values()].sort((one, other) => other.length - one.length);
const letter = (index) => (index < 26 ? String.fromCharCode(65 + index) : String(index + 1));
const variantBadge = (index, text = letter(index)) => badge(text, index === 0 ? "up" : "degraded");

/** Says why a cell has no nodes. */
const absence = (cell, result) => {
  if (isDown(cell)) return badge("down", "down");
  if (!result) return badge("loading", "");
  return result.errors.length > 0 ? badge("unknown", "degraded") : badge("missing", "degraded");
};

/** The nodes of the cells that are up. What a cell had before it went down is no longer a fact. */
const nodesOf = (results) => [...results].flatMap(([cell, result]) => (isDown(cell) ? [] : result?.items ?? []));

/** The fields that differ between cells, as in `zk diff PATTERN`. Where most cells agree, the others are outliers. */
const byField = (nodes) => {
  if (nodes.length < 2 || !nodes.every(({ fields }) => fields)) return null;
  const copies = nodes.map(({ path, fields }) => ({ path, fields: new Map(fields) }));
  const names = [...new Set(nodes.flatMap(({ fields }) => fields.map(([name]) => name)))].slice(0, MAX_FIELDS);
  const compared = names.map((name) => {
    const values = [...Map.groupBy(copies, ({ fields }) => fields.get(name))].sort((one, other) => other[1].length - one[1].length);
    return { name, values, hasMajority: values[0][1].length * 2 > copies.length };
  }).filter(({ values }) => values.length > 1).sort((one, other) => other.hasMajority - one.hasMajority);
  const cellLinks = (cells) => cells.flatMap(({ path }) => [link(addressOfNode(path), cellOf(path)), " "]);
  const rows = compared.flatMap(({ name, values, hasMajority }) => {
    const shown = hasMajority ? values : values.slice(0, MAX_VALUES);
    const rows = shown.map(([value, cells], index) => {
      const isOutlier = hasMajority && index > 0;
      return { cells: [index === 0 ? visible(name, 100) : "", make("code", {}, visible(value ?? "(none)", 100)),
        make("span", {}, isOutlier && [badge("outlier", "degraded"), " "],
          isOutlier || cells.length <= MAX_COLUMNS ? cellLinks(cells) : counted(cells.length, "cell"))] };
    });
    return shown.length < values.length ? [...rows, { cells: ["", "…", counted(values.length - shown.length, "more value")] }] : rows;
  });
  return rows.length > 0 && table("Fields that differ", ["Field", "Value", "Cells"], rows);
};

const sideBySide = (results, below, isGrouped) => {
  const nodes = nodesOf(results);
  const groups = variants(nodes);
  const linesOf = ([node]) => node.decoded.text.replace(/\n$/, "").split("\n", MAX_LINES);
  const reference = groups.length > 0 ? linesOf(groups[0]) : [];
  const diffs = groups.map((group) => diff(reference, linesOf(group)));
  const varying = new Set(diffs.flat().filter(({ kind }) => kind === "-").map(({ from }) => from));
  diffs[0] = reference.map((text, index) => ({ kind: varying.has(index) ? "~" : " ", text }));
  const column = (group) => {
    const [{ stat, decoded, path }] = group;
    const index = groups.findIndex((one) => one.includes(group[0]));
    const looksEqual = index > 0 && diffs[index].every(({ kind }) => kind === " ");
    return make("section", { className: "card", ariaLabel: cellOf(path) },
      make("h2", {}, group.map((node) => link(addressOfNode(node.path), cellOf(node.path))),
        groups.length > 1 && variantBadge(index, index === 0 ? "A" : `${letter(index)}: differs from A`)),
      make("p", { className: "faint" }, [size(stat.data_length), ...decoded.formats].join(", "), group.length === 1
        && [`, version ${stat.version}, ${counted(stat.num_children, "child", "children")}, changed `, age(stat.mtime), " ago"]),
      looksEqual && faint(reference.length < MAX_LINES ? "The stored bytes differ, but not the decoded text." : `The first ${counted(MAX_LINES, "line")} are equal.`),
      stat.data_length > 0 || index > 0 ? diffElement(`Data in ${cellOf(path)}`, diffs[index]) : faint("No data."));
  };
  const empty = (cell, result) => make("section", { className: "card", ariaLabel: cell },
    make("h2", {}, link(addressOfNode(`${TOP}/${cell}${below}`), cell), absence(cell, result)),
    !isDown(cell) && result?.errors.map(warning));
  const columns = [...results].flatMap(([cell, result]) => {
    const node = nodes.find(({ path }) => cellOf(path) === cell);
    if (!node) return [empty(cell, result)];
    return isGrouped ? groups.filter(([first]) => first === node).map(column) : [column([node])];
  });
  const verdict = ["", nodes.length > 1 ? ", with equal data" : ""][groups.length] ?? `, with ${groups.length} different values`;
  return [make("p", { className: "summary" }, `Found in ${nodes.length} of ${counted(results.size, "cell")}${verdict}.`),
    byField(nodes), make("div", { className: "columns" }, columns)];
};

const matrix = (results) => {
  const rows = [...Map.groupBy(nodesOf(results), ({ path }) => belowCell(path))].map(([below, nodes]) => {
    const [groups, byCell] = [variants(nodes), new Map(nodes.map((node) => [cellOf(node.path), node]))];
    const isMissing = [...results].some(([cell, result]) =>
      !isDown(cell) && result?.errors.length === 0 && !byCell.has(cell));
    return { below, byCell, groups, differs: groups.length > 1 || isMissing };
  });
  rows.sort((one, other) => other.differs - one.differs || (one.below < other.below ? -1 : 1));
  const maxRows = Math.ceil(MAX_FIELDS / results.size);
  const row = ({ below, byCell, groups }) => ({
    cells: [link(address(`${TOP}/*${escape(below)}`), below), ...[...results].map(([cell, result]) => {
      const node = byCell.get(cell);
      if (!node) return absence(cell, result);
      const index = groups.findIndex((group) => group.includes(node));
      return make("a", { href: addressOfNode(node.path) }, variantBadge(index, `${letter(index)} ${size(node.stat.data_length)}`));
    })],
  });
  return [
    make("p", { className: "summary" }, `${counted(rows.length, "path")}, of which ${rows.filter(({ differs }) => differs).length} `
      + "differ between cells. In a row, equal letters mean equal data."),
    [...results.values()].flatMap((result) => result?.errors ?? []).slice(0, 10).map(warning),
    rows.length > maxRows && warning(`Only ${maxRows} paths are shown, those that differ first; be more specific.`),
    table("Matching nodes", ["Path", ...results.keys()], rows.slice(0, maxRows).map(row)),
  ].flat();
};

export const compareView = ({ pattern, parameters }, signal) => {
  const [results, below, content] = [new Map(), literal(belowCell(pattern)), make("div", {})];
  let group = parameters.group;
  const toggle = input({
    type: "checkbox",
    onchange: () => {
      group = String(toggle.checked);
      setParameters({ group });
      draw();
    },
  });
  const draw = () => {
    toggle.checked = group ? group === "true" : results.size > MAX_COLUMNS;
    update(content, below === null ? matrix(results) : sideBySide(results, below, toggle.checked));
  };
  const cells = () => [...results.keys()];
  const rechecked = () => cells().filter((cell) => !(results.get(cell)?.items[0]?.stat.data_length > MAX_RECHECKED)).map((cell) => `${TOP}/${cell}`);
  const expanded = (changed) => changed.flatMap((path) => (path === RECHECK ? rechecked() : [path]));
  const load = (changed, aborted) => loadCells("match", pattern, results, expanded(changed), aborted, draw).catch((error) => {
    if (!aborted.aborted && (!isTransient(error) || results.size === 0)) update(content, warning(error.message));
    throw error;
  });
  const refresher = new Refresher({ load, cells, idle: 2, rechecks: below !== null });
  signal.addEventListener("abort", () => refresher.stop());
  follow({ pattern });
  const element = make("div", {}, below !== null && make("label", { className: "option" }, toggle, "Group cells with equal data"), content);
  return { element, cells, status: () => results.size === 0 && content.hasChildNodes() && "not live" };
};
