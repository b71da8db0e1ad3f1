// What fills a subtree: a treemap of its largest parts, by bytes or by nodes.

import { count, counted, link, make, size, table, update, visible } from "./dom.js";
import { follow } from "./fleet.js";
import { TOP, addressOfNode, setParameters } from "./paths.js";
import { startScan } from "./search.js";

const MAX_PARTS = 100;
const COLOURS = 6;
/** The width of the treemap in relation to its height, roughly. */
const ASPECT = 3;

const sum = (parts, key) => parts.reduce((total, part) => total + part[key], 0);

/** Divides a rectangle among `parts`, largest first, by cutting its longer side in two again and again. */
const tiles = (parts, key, [left, top, width, height]) => {
  if (parts.length <= 1) return parts.map((part) => ({ part, box: { left, top, width, height } }));
  const total = sum(parts, key);
  let cut = 1;
  while (cut < parts.length - 1 && sum(parts.slice(0, cut + 1), key) <= total / 2) cut += 1;
  const share = sum(parts.slice(0, cut), key) / total;
  const boxes = width * ASPECT > height
    ? [[left, top, width * share, height], [left + width * share, top, width * (1 - share), height]]
    : [[left, top, width, height * share], [left, top + height * share, width, height * (1 - share)]];
  return [...tiles(parts.slice(0, cut), key, boxes[0]), ...tiles(parts.slice(cut), key, boxes[1])];
};

export const usageView = ({ pattern, path: top, parameters }, signal) => {
  const [cells, content] = [[], make("div", {})];
  let key = parameters.by === "nodes" ? "nodes" : "bytes";
  const deeper = ({ path, nodes }) => addressOfNode(path, nodes > 1 ? { view: "usage", by: key === "nodes" && key } : {});
  const nameOf = ({ path }) => (path ? path.slice(top ? top.length + 1 : 0) : "everything else");
  const tile = ({ part, box }, index) => {
    const amount = key === "bytes" ? size(part.bytes) : counted(part.nodes, "node");
    // The table has the same links, for the keyboard and for screen readers.
    const element = make(part.path ? "a" : "span", { className: part.path ? `colour-${index % COLOURS}` : "", title: `${visible(nameOf(part))}: ${amount}` },
      box.width > 4 && box.height > 10 && [make("b", {}, visible(nameOf(part), 100)), make("div", {}, amount)]);
    Object.entries(box).forEach(([side, value]) => (element.style[side] = `${value}%`));
    return Object.assign(element, part.path && { href: deeper(part), tabIndex: -1 });
  };
  const draw = () => {
    const total = { bytes: sum(cells, "bytes"), nodes: sum(cells, "nodes") };
    const all = top === TOP ? cells.map((one) => ({ ...one, path: `${TOP}/${one.cell}` })) : cells.flatMap((one) => one.parts);
    const parts = all.sort((one, other) => other[key] - one[key]).slice(0, MAX_PARTS);
    const rest = { bytes: total.bytes - sum(parts, "bytes"), nodes: total.nodes - sum(parts, "nodes") };
    if (rest[key] > 0) parts.push(rest);
    const row = (part) => ({
      cells: [part.path ? link(deeper(part), nameOf(part)) : nameOf(part), size(part.bytes), count(part.nodes),
        `${count((100 * part[key]) / (total[key] || 1))} %`],
    });
    const sized = parts.filter((part) => part[key] > 0).sort((one, other) => other[key] - one[key]);
    update(content, make("h2", {}, `${size(total.bytes)} of data in ${counted(total.nodes, "node")}`),
      sized.length > 0 && make("div", { className: "treemap", ariaHidden: "true" }, tiles(sized, key, [0, 0, 100, 100]).map(tile)),
      table("Largest parts", ["Part", ">Data", ">Nodes", ">Share"], parts.map(row)));
  };
  const choice = (value) => {
    const onchange = () => {
      key = value;
      setParameters({ by: value === "nodes" && value });
      draw();
    };
    return make("label", { className: "option" }, make("input", { type: "radio", name: "by", checked: value === key, onchange }), `By ${value}`);
  };
  follow({});
  const scan = startScan("usage", { pattern }, signal, { usage: (event) => cells.push(event) && draw() }, [content]);
  const choices = make("p", { className: "choices" }, ["bytes", "nodes"].map(choice));
  return { ...scan, element: make("div", {}, choices, scan.element, content) };
};
