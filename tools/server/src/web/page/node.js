// One node: its data, the participants of its recipe, its stat and its ACL. Beside it are its children, or the
// siblings of a leaf.

import { bytesOf, currentUser, isTransient, request, requestNode } from "./api.js";
import { coloured } from "./colours.js";
import { Directory } from "./directory.js";
import { age, button, count, faint, fill, make, scrolling, table, time, update, visible, warning } from "./dom.js";
import { create, edit, noticeChange, remove } from "./editor.js";
import { RECHECK, Refresher, fleet, follow } from "./fleet.js";
import { participants } from "./locks.js";
import { TOP, belowCell, cellOf, isIn, nameOf, parent } from "./paths.js";

/** Finding the participants of a node reads its children. With more than this, it is left to the view of locks. */
const MAX_PARTICIPANTS = 1000;
/** How many characters of data are shown at first. */
const MAX_TEXT = 200_000;

/** It outlives a view, so that the user keeps their place while they visit the leaves of a directory. */
let directory = null;

export const forgetDirectory = () => {
  directory?.stop();
  directory = null;
};

const isSameStat = (one, other) => (one && other ? Object.keys(one).every((key) => one[key] === other[key]) : !one && !other);

const download = (node) => {
  const href = URL.createObjectURL(new Blob([bytesOf(node)], { type: "application/octet-stream" }));
  make("a", { href, download: nameOf(node.path) }).click();
  setTimeout(() => URL.revokeObjectURL(href), 60_000);
};

const dataOf = ({ decoded: { formats, text }, stat }) => [
  make("h2", {}, stat.data_length ? [`Data, ${count(stat.data_length)} bytes`, ...formats].join(", ") : "No data"),
  stat.data_length > 0 && scrolling("pre", "Data", coloured(text.slice(0, MAX_TEXT).replaceAll("\r\n", "\n"))),
  text.length > MAX_TEXT && faint("Only the beginning is shown. Download the data, or use zk cat --decode."),
];

const statOf = ({ stat }) => {
  const zxid = (number) => `0x${BigInt.asUintN(64, BigInt(number)).toString(16)}`;
  const moment = (millis) => (millis ? [`${time(millis)}, `, age(millis), " ago"] : "0");
  const fields = {
    ctime: moment(stat.ctime), mtime: moment(stat.mtime), version: stat.version, cversion: stat.cversion,
    aversion: stat.aversion, dataLength: stat.data_length, numChildren: stat.num_children,
    ephemeralOwner: stat.ephemeral_owner, czxid: zxid(stat.czxid), mzxid: zxid(stat.mzxid), pzxid: zxid(stat.pzxid),
  };
  const field = ([name, value]) => make("div", {}, make("dt", {}, name), make("dd", {}, value));
  return [make("h2", {}, "Stat"), make("dl", {}, Object.entries(fields).map(field))];
};

const aclOf = ({ acl, error }) => [
  make("h2", {}, "ACL"),
  error ? faint(visible(error.message)) : table("ACL", ["Scheme", "Id", "Permissions"],
    acl.map(({ scheme, id, permissions }) => ({ cells: [visible(scheme), visible(id), make("code", {}, permissions)] }))),
];

export const nodeView = ({ path, parameters }, signal) => {
  const [note, actions, data, who, stat, acl] = ["note", "actions", "data", "who", "stat", "acl"].map((id) => make("div", { id }));
  const [listing, cells] = [make("div", { className: "listing" }), () => [cellOf(path)]];
  const cameFrom = directory && parent(directory.path) === path ? nameOf(directory.path) : null;
  let [node, wantsFocus, isRefused, rechecks] = [null, false, false, 0];

  const list = (wanted) => {
    if (directory?.path !== wanted) {
      wantsFocus ||= directory?.element.contains(document.activeElement);
      forgetDirectory();
      directory = new Directory(wanted, parameters, cameFrom);
    }
    follow({ path: wanted });
    if (directory.element.parentNode === listing) return;
    fill(listing, directory.element);
    directory.shown(wanted === path ? null : nameOf(path));
    if (wantsFocus) directory.grid.focus();
    wantsFocus = false;
  };
  const listBeside = () => list(node?.stat.num_children > 0 || parent(path) === TOP ? path : parent(path));

  // The buttons act on the node as it is when they are pressed.
  const drawActions = () => update(actions, node && [
    node.stat.data_length > 0 && button("Download", () => download(node)),
    fleet.writable && button("Edit", () => edit(node)),
    fleet.writable && node.stat.ephemeral_owner === "0x0" && button("New child", () => create(node)),
    fleet.writable && !["", "/zookeeper", "/zookeeper/quota"].includes(belowCell(path)) && button("Delete", () => remove(node), "danger"),
  ]);

  /** With `sync`, the gateway empties its cache of the cell first. */
  const readNode = async (aborted, sync = false) => {
    try {
      node = await requestNode("zk", path, { query: { decode: true, children: false, sync }, signal: aborted });
    } catch (error) {
      aborted.throwIfAborted();
      const advice = error.status === 403 && !currentUser() ? ". Try Authenticate" : "";
      update(note, warning(error.message + advice));
      if (isTransient(error)) throw error;
      [node, isRefused] = [null, error.status !== 404];
      [data, who, stat, acl].forEach((part) => update(part));
      drawActions();
      if (error.status !== 400 && parent(path) !== TOP) listBeside();
      else [forgetDirectory(), fill(listing)];
      throw error;
    }
    isRefused = false;
    update(note, !node.reachable && warning(`${cellOf(path)} is unreachable. This is from ${Math.round(node.age_ms / 1000)} s ago.`));
    update(data, dataOf(node));
    update(stat, statOf(node));
    drawActions();
    listBeside();
    noticeChange(node);
    if (!node.reachable) throw new Error("the node is from the cache");
  };

  /** Only this read always reaches a server. So it shows a dead session, and changes that cause no event. Returns the stat. */
  const readAcl = async (aborted) => {
    const reply = await requestNode("acl", path, { signal: aborted }).catch((error) => ({ error }));
    aborted.throwIfAborted();
    if (reply.error && isTransient(reply.error)) throw reply.error;
    if (node) update(acl, aclOf(reply));
    return reply.stat;
  };

  const readParticipants = async (aborted) => {
    const isSmall = node.stat.num_children <= MAX_PARTICIPANTS;
    const items = isSmall ? await requestNode("who", path, { query: { below: false }, signal: aborted }).catch((error) => {
      if (isTransient(error)) throw error;
      return [];
    }) : [];
    update(who, participants(path, items));
  };

  /** Checks the node and the listed directory in turn. Returns whether one has changed without an event. */
  const hasChangedSilently = async (aborted) => {
    rechecks += 1;
    if (rechecks % 2 === 0 || !directory?.stat || directory.path === path) return !isSameStat(await readAcl(aborted), node?.stat);
    const [current] = await request("stat", { json: { paths: [directory.path] }, signal: aborted });
    return !isSameStat(current, directory.stat);
  };

  const load = async (changed, aborted) => {
    const isRestart = changed.includes(TOP);
    const hasChanged = changed.some((one) => isIn(path, one) || parent(one) === path);
    const sync = !isRestart && !hasChanged && changed.includes(RECHECK) && await hasChangedSilently(aborted);
    if (isRestart || hasChanged || sync) {
      await readNode(aborted, sync).finally(() => sync && directory?.refresher.invalidate([directory.path]));
      const current = await readAcl(aborted);
      // The cache misses a new ACL, and all changes while its session is on a dead server.
      if (isRestart ? !isSameStat(current, node.stat) : current?.aversion !== node.stat.aversion) await readNode(aborted, true);
    }
    if (node && (isRestart || sync || changed.some((one) => isIn(path, one) || isIn(one, path)))) await readParticipants(aborted);
  };

  const refresher = new Refresher({ load, cells, rechecks: true });
  signal.addEventListener("abort", () => refresher.stop());
  const onShown = (hadFocus) => {
    wantsFocus = hadFocus;
    if (directory && [path, parent(path)].includes(directory.path)) {
      list(directory.path);
    } else {
      forgetDirectory();
      // The children are read at once, in case there are any.
      directory = new Directory(path, parameters, cameFrom);
      follow({ path });
    }
  };
  const details = make("article", { ariaLabel: "The node" }, note, actions, data, who, stat, acl);
  const status = () => (isRefused ? "not live" : directory?.status());
  return { element: make("div", { className: "node" }, listing, details), cells, onShown, onStatus: drawActions, status };
};
