// Line diffs, for the comparison of cells and for the editor.

import { counted, faint, make, scrolling, visibleText } from "./dom.js";

/** With more changed lines than this, the search for the shortest diff is given up. */
const MAX_EDITS = 1000;
/** A comparison of cells shows texts up to this many lines in full. */
const SHORT_TEXT = 60;
/** How many equal lines are shown around each change. */
const CONTEXT = 3;
const [MAX_LINES, MAX_LINE_LENGTH] = [1000, 2000];

const commonStart = (one, other) => {
  let length = 0;
  while (length < one.length && one[length] === other[length]) length += 1;
  return length;
};

/** The lengths of the common start and the common end of two arrays or strings. They do not overlap. */
const commonEnds = (one, other) => {
  const start = commonStart(one, other);
  let end = 0;
  while (start + end < Math.min(one.length, other.length) && one.at(-1 - end) === other.at(-1 - end)) end += 1;
  return [start, end];
};

/** The shortest edit script, by Myers's algorithm, as a string of " ", "-" and "+". */
const shortestScript = (before, after) => {
  // For each diagonal: how many lines of `before` the best path has consumed, and its last step.
  const paths = new Map([[1, { x: 0 }]]);
  for (let edits = 0; edits <= MAX_EDITS; edits += 1) {
    for (let diagonal = -edits; diagonal <= edits; diagonal += 2) {
      const [left, above] = [paths.get(diagonal - 1), paths.get(diagonal + 1)];
      const adds = diagonal === -edits || (diagonal !== edits && left.x < above.x);
      const start = adds ? above.x : left.x + 1;
      let x = start;
      while (x < before.length && before[x] === after[x - diagonal]) x += 1;
      let path = { x, step: adds ? "+" : "-", same: x - start, previous: edits > 0 && (adds ? above : left) };
      paths.set(diagonal, path);
      if (x < before.length || x - diagonal < after.length) continue;
      const steps = [];
      for (; path; path = path.previous) steps.push((path.previous ? path.step : "") + " ".repeat(path.same));
      return steps.reverse().join("");
    }
  }
  return "-".repeat(before.length) + "+".repeat(after.length);
};

/**
 * Returns the lines of both arrays as `{kind, text, from}`. `kind` is " ", "-" or "+". `from` is the index in `before`
 * of the line, or of the line that it replaces. Removed lines have the text that replaces them as `other`, and vice versa.
 */
export const diff = (before, after) => {
  const [start, end] = commonEnds(before, after);
  const middle = (lines) => lines.slice(start, lines.length - end);
  const script = " ".repeat(start) + shortestScript(middle(before), middle(after)) + " ".repeat(end);
  const lines = [];
  let [x, y, removed, added] = [0, 0, [], 0];
  for (const kind of script) {
    if (kind === " ") {
      lines.push({ kind, text: before[x], from: x });
      [x, y, removed, added] = [x + 1, y + 1, [], 0];
    } else if (kind === "-") {
      lines.push({ kind, text: before[x], from: x++ });
      removed.push(lines.at(-1));
    } else {
      const replaced = removed[added++];
      if (replaced) replaced.other = after[y];
      lines.push({ kind, text: after[y++], from: replaced?.from, other: replaced?.text });
    }
  }
  return lines;
};

/** The text of a line, with the part marked that differs from the line on the other side. A review shows all of that. */
const marked = ({ kind, text, other }, isReview) => {
  const [start, end] = other === undefined ? [0, 0] : commonEnds(text, other);
  const cut = (part) => visibleText(part.length > MAX_LINE_LENGTH
    ? `${part.slice(0, MAX_LINE_LENGTH / 2)} … (${counted(part.length - MAX_LINE_LENGTH, "character")} hidden) … ${part.slice(-MAX_LINE_LENGTH / 2)}` : part);
  const changed = isReview && kind !== " " ? visibleText : cut;
  if (start + end === 0) return changed(text);
  return [cut(text.slice(0, start)), make("mark", {}, changed(text.slice(start, text.length - end))), cut(text.slice(text.length - end))];
};

/** Shows the lines of a diff. `~` is a line that differs somewhere else. Unless it `showsAll`, equal lines are folded. */
const linesElement = (label, lines, { showsAll, isReview }) => {
  const maxLines = isReview ? Infinity : MAX_LINES;
  const classes = { " ": "", "-": "removed", "+": "added", "~": "varies" };
  const isNearChange = (index) => lines.slice(Math.max(index - CONTEXT, 0), index + CONTEXT + 1).some(({ kind }) => kind !== " ");
  const shown = [];
  let skipped = 0;
  const addGap = (what) => skipped > 0 && shown.push(make("div", { className: "faint" }, `… ${counted(skipped, what)}`));
  lines.forEach((line, index) => {
    if (shown.length >= maxLines || !(showsAll || isNearChange(index))) return (skipped += 1);
    addGap("equal line");
    skipped = 0;
    return shown.push(make("div", { className: classes[line.kind] }, `${line.kind} `, marked(line, isReview)));
  });
  addGap(shown.length >= maxLines ? "more line" : "equal line");
  // A call takes fewer arguments than a node can have lines.
  const element = scrolling("pre", label);
  for (const line of shown) element.append(line);
  return element;
};

/** Shows the data of one cell in a comparison. */
export const diffElement = (label, lines) =>
  linesElement(label, lines, { showsAll: lines.length <= SHORT_TEXT || lines.every(({ kind }) => kind === " ") });

/** Shows the changes between two texts. They are counted, because some may be out of view. */
export const changesBetween = (label, before, after) => {
  const lines = diff(before.split("\n"), after.split("\n"));
  const changes = lines.filter(({ kind }, index) => kind !== " " && (index === 0 || lines[index - 1].kind === " ")).length;
  const linesOf = (wanted) => counted(lines.filter(({ kind }) => kind === wanted).length, "line");
  return [
    faint(`${label}: ${counted(changes, "change")}, with ${linesOf("-")} removed and ${linesOf("+")} added.`),
    linesElement(label, lines, { isReview: true }),
  ];
};
