// The dialogs that write: edit, create and delete. Each names its node, and fails if that node has changed.

import { bytesOf, request, requestNode, stream } from "./api.js";
import { diff, diffElement } from "./diff.js";
import { ask, button, byId, counted, dialog, faint, fill, input, labelled, make, scrolling, update, visible, warning } from "./dom.js";
import { fleet } from "./fleet.js";
import { TOP, addressOfNode, belowCell, escape, nameOf, parent } from "./paths.js";

/** The parameters of a write that fails if the node has changed, or was deleted and created again. */
const ifUnchanged = ({ stat }) => ({ version: stat.version, czxid: stat.czxid });

/** Shows any bytes as ASCII: `\xNN` for all but printable characters and line feeds, and `\\` for a backslash. */
const escapeBytes = (bytes) => Array.from(bytes, (byte) => {
  if (byte === 92) return "\\\\";
  return byte === 10 || (byte >= 32 && byte < 127) ? String.fromCharCode(byte) : `\\x${byte.toString(16).padStart(2, "0")}`;
}).join("");

const unescapeBytes = (text) => new Uint8Array(text.split(/(\\x[0-9a-fA-F]{2}|\\\\?)/).flatMap((part, index) => {
  if (index % 2 === 0) return [...new TextEncoder().encode(part)];
  if (part === "\\") throw new Error("A backslash must start \\xNN or \\\\.");
  return [part === "\\\\" ? 92 : parseInt(part.slice(2), 16)];
}));

/** A text area turns all line endings into LF. This gives each line of `edited` the ending that it had in `original`. */
const withLineEndings = (original, edited) => {
  const endings = original.match(/\r\n|\r|\n/g) ?? [];
  const lines = diff(original.split(/\r\n|\r|\n/), edited.split("\n")).filter(({ kind }) => kind !== "-");
  let ending = endings[0] ?? "\n";
  return lines.map(({ text, from }, index) => {
    const own = endings[from] ?? ending;
    // After a CR, the LF of an empty line would join it.
    ending = index > 0 && ending === "\r" && text === "" && own === "\n" ? "\r" : own;
    return index === lines.length - 1 ? text : text + ending;
  }).join("");
};

const jsonError = (text) => {
  try {
    JSON.parse(text.replace(/^\ufeff/, ""));
    return null;
  } catch (error) {
    return error.message;
  }
};

const textDiff = (label, before, after) => diffElement(label, diff(before.split("\n"), after.split("\n")));

/** A button that copies the text of `element`. Browsers have no clipboard API without HTTPS, so it also selects the text. */
const copyButton = (element) => button(navigator.clipboard ? "Copy" : "Select", ({ target }) => {
  getSelection().selectAllChildren(element);
  navigator.clipboard?.writeText(element.textContent).then(() => (target.textContent = "Copied"), () => (target.textContent = "Selected"));
});

/** Sends a write, and shows the command that undoes it, if there is one. `done` is a word such as "Saved". */
const writeNode = async (done, path, options) => {
  const { undo } = await requestNode("zk", path, options);
  const command = make("code", {}, undo);
  const banner = byId("undo");
  fill(banner, undo && [`${done} ${visible(path)}. To undo that, run`, command, copyButton(command), button("Dismiss", () => fill(banner))]);
};

/** Notifies the open editor of a new version of a node. */
export let noticeChange = () => {};

export const edit = (opened) => {
  const { path } = opened;
  const isBinary = opened.data === undefined;
  const textOf = (node) => (isBinary || node.data === undefined ? escapeBytes(bytesOf(node)) : node.data);
  const original = textOf(opened);
  const wasJson = /^\s*[[{]/.test(original) && !jsonError(original);
  const area = make("textarea", { value: original, ariaLabel: "Data", spellcheck: false, autocomplete: "off" });
  const [notice, syntax, content] = [make("div", { role: "status" }), make("div", { role: "status" }), make("div", {})];
  const untouched = area.value;
  /** The version that a save replaces. */
  let base = opened;

  const edited = () => (isBinary ? area.value : withLineEndings(original, area.value));
  const isDirty = () => area.value !== untouched;
  const checkSyntax = () => update(syntax, wasJson && jsonError(area.value) && warning(`This is no longer valid JSON: ${jsonError(area.value)}`));
  const step = (parts, ...buttons) => {
    fill(content, parts, make("div", { className: "buttons" }, buttons));
    content.querySelector("textarea, pre, .scrolls").focus();
  };
  const discard = button("Discard", () => element.close());

  const write = () => step([isBinary && faint("This data is not text. Non-ASCII bytes are written as \\xNN."), area],
    button("Review changes", review, "primary"), discard);

  const review = () => {
    const [text, before] = [edited(), textOf(base)];
    const isBroken = wasJson && jsonError(text);
    const saving = button(isBroken ? "Save invalid JSON" : "Save", () => save(saving, text), isBroken ? "danger" : "primary");
    saving.disabled = text === before;
    // After a conflict, the command would revert the other client's change in every cell.
    const canSpread = before === textOf(opened) && !isBinary && !isBroken && text !== before && fleet.cells.size > 1;
    step([faint(text === before ? "Nothing has changed." : `Changes to version ${base.stat.version}:`), textDiff("Your changes", before, text)],
      saving, canSpread && button("Change several cells", () => showCommand(before, text)),
      button("Back", write), discard);
  };

  const showCommand = async (from, to) => {
    const reviewed = content.firstChild;
    try {
      const { command, warnings } = await request("command", { json: { path: belowCell(path) || "/", from, to } });
      // The user may have gone back to the text meanwhile.
      if (!reviewed.isConnected) return;
      const shown = scrolling("pre", "The command", command);
      step([
        make("p", {}, "Nothing was saved. Run this command in a POSIX shell where zk has the same cells. It shows a plan, and asks before it writes."),
        shown,
        ...warnings.map(warning),
        faint("It changes every cell that has this node. To choose cells, replace the first * with a list such as {nyc,sjc}."),
      ], copyButton(shown), button("Back", review), discard);
    } catch (error) {
      update(notice, warning(error.message));
    }
  };

  const conflict = (theirs) => {
    const before = textOf(base);
    const isNew = theirs.stat.czxid !== base.stat.czxid;
    update(notice, warning(`Nothing was saved: another client has ${isNew ? "deleted this node and created it again" : "changed the data"}.`));
    // The next review shows what a save would overwrite.
    base = theirs;
    step([faint("Their change:"), textDiff("The other change", before, textOf(theirs))], button("Back to my text", write), discard);
  };

  const save = async (pressed, text) => {
    pressed.disabled = true;
    try {
      const body = isBinary ? unescapeBytes(text) : new TextEncoder().encode(text);
      await writeNode("Saved", path, { method: "PUT", query: ifUnchanged(base), body });
      element.close();
    } catch (error) {
      const theirs = error.status === 409 && await requestNode("zk", path, { query: { sync: true, children: false } }).catch(() => null);
      if (theirs) conflict(theirs);
      else update(notice, warning(error.message));
      pressed.disabled = false;
      pressed.focus();
    }
  };

  const element = dialog(`Edit ${path}`, notice, syntax, content);
  Object.assign(element, { className: "wide", isBusy: isDirty });
  area.oninput = checkSyntax;
  noticeChange = (node) => node.path === path && node.stat.mzxid > base.stat.mzxid
    && update(notice, warning("Another client has changed the data since you started editing."));
  write();
};

export const create = ({ path }) => {
  const name = input({ required: true, pattern: "[^\\/]+", title: "A name without a slash" });
  const data = make("textarea", { rows: 6, spellcheck: false, autocomplete: "off" });
  ask(`New child of ${path}`, [labelled("Name", name), labelled("Data", data), faint("It gets the cell's default ACL, not its parent's.")],
    make("button", { className: "primary" }, "Create"), async () => {
      await writeNode("Created", `${path}/${name.value}`, { method: "PUT", body: data.value });
      location.hash = addressOfNode(`${path}/${name.value}`);
    });
};

/** Counts the nodes of the subtree `path`. Throws unless it can read all. */
const countNodes = async (path, signal, onProgress) => {
  let [nodes, problem] = [0, "the count was interrupted"];
  await stream("usage", { pattern: escape(path) }, signal, {
    progress: (event) => onProgress(event.nodes),
    failed: ({ error }) => (problem = error),
    done: (event) => (nodes = event.errors === 0 ? event.nodes : 0),
  });
  if (nodes === 0) throw new Error(`The nodes cannot be counted: ${problem}`);
  return nodes;
};

export const remove = async (node) => {
  const { path, stat } = node;
  const [summary, counting] = [make("p", { role: "status" }), new AbortController()];
  const typed = stat.num_children > 0 && input({ required: true });
  const submit = make("button", { className: "danger", disabled: true }, "Delete");
  const force = typed && parent(parent(path)) === TOP && input({ type: "checkbox", required: true });
  const fields = [summary, typed && labelled(`Type ${visible(nameOf(path))} to confirm`, typed),
    force && make("label", { className: "option" }, force, "It is directly below its cell; delete it anyway")];
  let nodes = 1;
  const opened = ask(`Delete ${path}?`, fields, submit, async () => {
    if (typed && ![nameOf(path), visible(nameOf(path))].includes(typed.value)) throw new Error("That is not the name of the node.");
    await writeNode("Deleted", path, { method: "DELETE", query: { ...ifUnchanged(node), nodes, force_top: Boolean(force) } });
    location.hash = addressOfNode(parent(path));
  });
  opened.addEventListener("close", () => counting.abort());
  try {
    summary.textContent = "Counting";
    if (typed) nodes = await countNodes(path, counting.signal, (seen) => (summary.textContent = `Counting: ${counted(seen, "node")}`));
    const undo = fleet.journal ? "zk undo restores nodes, unless they are ephemeral or their ACL is masked." : "It cannot be undone.";
    summary.textContent = `This deletes ${counted(nodes, "node")}. ${undo}`;
    Object.assign(submit, { disabled: false, textContent: `Delete ${counted(nodes, "node")}` });
  } catch (error) {
    summary.textContent = visible(error.message);
  }
};
