"use strict";

const { spawn } = require("node:child_process");
const { createInterface } = require("node:readline");
const { inspect } = require("node:util");

const program = require("./program.js");

/** Returns the error for a binary that could not be started. */
function explained(error) {
  if (error.code !== "ENOENT") return error;
  const name = `zkcells-${process.platform}-${process.arch}`;
  return new Error(`cannot find zk; install the package ${name}, or put zk into PATH`, { cause: error });
}

/**
 * Starts a ZooKeeper server or ensemble with an empty tree. It exits when this process does, at the latest.
 *
 * @param {...(string|object)} settings options of `zk test-server`, as strings ("--tick=100ms") or as an object
 *   ({ members: 3, readOnlyMode: true, tick: "100ms" }). An array repeats its option.
 * @returns {Promise<Server>}
 */
async function serve(...settings) {
  const options = settings.filter((it) => it !== undefined).flatMap(toOptions);
  const has = (name) => options.some((option) => option.split("=")[0] === name);
  const fixed = ["test-server", "--control=127.0.0.1:0", "--exit-with-parent"];
  if (!has("--port")) fixed.push("--port=0");
  const child = spawn(program(), [...fixed, ...options], { stdio: ["ignore", "pipe", "inherit"] });
  const failed = new Promise((_, reject) => child.once("error", (error) => reject(explained(error))));
  const addresses = [];
  const lines = createInterface({ input: child.stdout });
  const started = (async () => {
    for await (const line of lines) {
      addresses.push(line.split(" ").pop());
      if (addresses.length === (has("--secure-port") ? 3 : 2)) return new Server(child, ...addresses);
    }
    throw new Error("zk test-server has exited; its error is above");
  })();
  return Promise.race([started, failed]);
}

function toOptions(settings) {
  if (typeof settings === "string") return [settings];
  if (!isObject(settings)) throw new TypeError(`settings must be strings or objects, not ${inspect(settings)}`);
  return Object.entries(settings).flatMap(([name, values]) => {
    const option = `--${name.replace(/[A-Z]/g, (letter) => `-${letter.toLowerCase()}`)}`;
    const given = [values].flat().filter((value) => value != null && value !== false);
    return given.map((value) => (value === true ? option : `${option}=${value}`));
  });
}

const isObject = (value) => Object.prototype.toString.call(value) === "[object Object]";
const isString = (value) => typeof value === "string";

/** For each parameter of the control API: what it must be, and the check for that. */
const PARAMETERS = {
  member: ["a member number", (value) => Number.isInteger(value) || isString(value)],
  ms: ["whole milliseconds", (value) => Number.isInteger(value) || isString(value)],
  // The server would read the decimal digits of a number as hexadecimal.
  session: ["a session id as a hexadecimal string", isString],
  percent: ["a whole percentage", (value) => Number.isInteger(value) || isString(value)],
  op: ["an operation name", (value) => value == null || isString(value)],
  path: ["a path", (value) => value == null || isString(value)],
};

/**
 * Each method resolves when its effect is complete, and rejects if the server refuses an argument.
 * Members are numbered from 1. Without a member or a session, a method acts on all of them.
 * A surplus argument, or a member or session that is `null` or `undefined`, rejects with a `TypeError`.
 * A session is hexadecimal: `client.getSessionId().toString("hex")`.
 */
class Server {
  #child;
  #control;
  #exited;

  constructor(child, address, control, secureAddress) {
    /** The connect string, such as "127.0.0.1:41234". It lists all members. */
    this.address = address;
    /** The address of each member. */
    this.addresses = address.split(",");
    /** The connect string for TLS, or undefined without `securePort`. */
    this.secureAddress = secureAddress;
    this.#child = child;
    this.#control = control;
    this.#exited = new Promise((resolve) => child.once("exit", () => resolve()));
    // This process may exit without `close`.
    child.unref();
    child.stdout.unref();
  }

  /** Deletes all nodes, except the nodes from --tree, and puts the clock back. Sessions stay open. */
  reset() {
    return this.#post("reset", arguments);
  }

  /** Expires a session, as if it had timed out. */
  expire(session) {
    return this.#post("expire", arguments, "session");
  }

  /** Closes the connection of a session. Its client can reconnect at once, and keeps the session. */
  drop(session) {
    return this.#post("drop", arguments, "session");
  }

  /** Delays each reply from now on. */
  delay(milliseconds) {
    return this.#post("delay", arguments, "ms");
  }

  /** Stops a member. Nodes and sessions survive. The quorum is lost while no majority runs. */
  stop(member) {
    return this.#post("stop", arguments, "member");
  }

  /** Starts a stopped member on the same port. */
  start(member) {
    return this.#post("start", arguments, "member");
  }

  /** Stops a member and starts it again. */
  restart(member) {
    return this.#post("restart", arguments, "member");
  }

  /** Partitions all members from each other. With `readOnlyMode`, they serve read-only clients. */
  loseQuorum() {
    return this.#post("lose-quorum", arguments);
  }

  /** Heals the partition of `loseQuorum`. */
  restoreQuorum() {
    return this.#post("restore-quorum", arguments);
  }

  /**
   * Executes the next matching request, and closes its connection before the reply.
   * `op` is a name such as "create" or "setData", and `path` is a prefix. Both are optional.
   * `loseReply({ op, path })` is the same.
   */
  loseReply(op, path) {
    return this.#planFault("lose-reply", [...arguments]);
  }

  /** Replies ThrottledOp to the next matching request. The arguments are the same as for `loseReply`. */
  throttleRequest(op, path) {
    return this.#planFault("throttle-request", [...arguments]);
  }

  async #planFault(name, values) {
    const [op] = values;
    if (isObject(op) && values.length === 1) {
      const unknown = Object.keys(op).find((key) => key !== "op" && key !== "path");
      if (unknown) throw new TypeError(`${name}: unknown key "${unknown}"; use "op" and "path"`);
      values = [op.op, op.path];
    }
    return this.#post(name, values, "op", "path");
  }

  /** Replies ThrottledOp to this share of all requests. */
  throttle(percent) {
    return this.#post("throttle", arguments, "percent");
  }

  /** Saves the tree and its zxid for `restore`. */
  snapshot() {
    return this.#post("snapshot", arguments);
  }

  /** Goes back to the last snapshot, and expires all sessions. */
  restore() {
    return this.#post("restore", arguments);
  }

  /** Moves the clock: disconnected sessions, TTL nodes and containers expire. Connected sessions survive. */
  advance(milliseconds) {
    return this.#post("advance", arguments, "ms");
  }

  /** Clears all faults: starts all members, restores the quorum, and cancels `delay` and `loseReply`. */
  heal() {
    return this.#post("heal", arguments);
  }

  /**
   * The state of each member. `mode` is "standalone", "leader", "follower", "read-only", "looking" or "stopped".
   * `sessions` are those connected to the member, as 16 hexadecimal digits.
   *
   * @returns {Promise<{id: number, address: string, mode: string, sessions: string[]}[]>}
   */
  async state() {
    const { members } = JSON.parse(await this.#request("GET", "state"));
    const digits = (session) => session.replace("0x", "").padStart(16, "0");
    return members.map((member) => ({ ...member, sessions: member.sessions.map(digits) }));
  }

  /** Stops the server process. Its data is lost. Resolves when its ports are free. */
  close() {
    this.#child.ref();
    this.#child.kill("SIGKILL");
    return this.#exited;
  }

  /** Sends `values` as the parameters `names`. An ignored argument would widen a fault, so it is an error. */
  async #post(command, values, ...names) {
    const query = new URLSearchParams();
    for (const [index, value] of [...values].entries()) {
      if (index >= names.length) throw new TypeError(`${command}: unexpected argument ${inspect(value)}`);
      const [expected, isValid] = PARAMETERS[names[index]];
      if (!isValid(value)) throw new TypeError(`${command}: expected ${expected}, not ${inspect(value)}`);
      if (value != null) query.set(names[index], value);
    }
    await this.#request("POST", `${command}?${query}`);
  }

  async #request(method, target) {
    const reply = await fetch(`http://${this.#control}/${target}`, { method, signal: AbortSignal.timeout(60_000) });
    const text = await reply.text();
    if (!reply.ok) throw new Error(text.trim() || reply.statusText);
    return text;
  }
}

module.exports = { serve };
