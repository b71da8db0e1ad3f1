"use strict";

const { spawn } = require("node:child_process");
const { existsSync } = require("node:fs");
const { join } = require("node:path");
const { createInterface } = require("node:readline");

const packaged = join(__dirname, "bin", "zk");

/**
 * Starts a ZooKeeper server or ensemble with an empty tree. It exits when this process does, at the latest.
 *
 * @param {...(string|object)} settings options of `zk serve --memory`, as strings ("--tick=100ms") or as an object
 *   ({ members: 3, readOnlyMode: true, tick: "100ms" }). An array repeats its option.
 * @returns {Promise<Server>}
 */
async function serve(...settings) {
  const options = settings.flatMap(toOptions);
  const has = (name) => options.some((option) => option.split("=")[0] === name);
  const fixed = ["serve", "--memory", "--control=127.0.0.1:0", "--exit-with-parent"];
  if (!has("--port")) fixed.push("--port=0");
  const program = existsSync(packaged) ? packaged : "zk";
  const child = spawn(program, [...fixed, ...options], { stdio: ["ignore", "pipe", "inherit"] });
  const failed = new Promise((_, reject) => child.once("error", reject));
  const addresses = [];
  const lines = createInterface({ input: child.stdout });
  const started = (async () => {
    for await (const line of lines) {
      addresses.push(line.split(" ").pop());
      if (addresses.length === (has("--secure-port") ? 3 : 2)) return new Server(child, ...addresses);
    }
    throw new Error("zk serve has exited; its error is above");
  })();
  return Promise.race([started, failed]);
}

function toOptions(settings) {
  if (typeof settings === "string") return [settings];
  return Object.entries(settings).flatMap(([name, values]) => {
    const option = `--${name.replace(/[A-Z]/g, (letter) => `-${letter.toLowerCase()}`)}`;
    const given = [values].flat().filter((value) => value != null && value !== false);
    return given.map((value) => (value === true ? option : `${option}=${value}`));
  });
}

/**
 * Each method resolves when its effect is complete, and rejects if the server refuses an argument.
 * Members are numbered from 1. Without a member or a session, a method acts on all of them.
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

  /** Deletes all nodes, except the nodes from --tree. Sessions stay open. */
  reset() {
    return this.#post("reset");
  }

  /** Expires a session, as if it had timed out. */
  expire(session) {
    return this.#post("expire", { session });
  }

  /** Closes the connection of a session. Its client can reconnect at once, and keeps the session. */
  drop(session) {
    return this.#post("drop", { session });
  }

  /** Delays each reply from now on. */
  delay(milliseconds) {
    return this.#post("delay", { ms: milliseconds });
  }

  /** Stops a member. Nodes and sessions survive. The quorum is lost while no majority runs. */
  stop(member) {
    return this.#post("stop", { member });
  }

  /** Starts a stopped member on the same port. */
  start(member) {
    return this.#post("start", { member });
  }

  /** Stops a member and starts it again. */
  restart(member) {
    return this.#post("restart", { member });
  }

  /** Partitions all members from each other. With `readOnlyMode`, they serve read-only clients. */
  loseQuorum() {
    return this.#post("lose-quorum");
  }

  /** Ends the partition of `loseQuorum`. */
  restoreQuorum() {
    return this.#post("restore-quorum");
  }

  /**
   * Executes the next matching request, and closes its connection before the reply.
   * `op` is a name such as "create" or "setData", and `path` is a prefix.
   */
  loseReply({ op, path } = {}) {
    return this.#post("lose-reply", { op, path });
  }

  /** Moves the clock: disconnected sessions, TTL nodes and containers expire. Connected sessions survive. */
  advance(milliseconds) {
    return this.#post("advance", { ms: milliseconds });
  }

  /** Ends all faults: starts all members, restores the quorum, and cancels `delay` and `loseReply`. */
  heal() {
    return this.#post("heal");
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

  /** Ends the server process. Its data is lost. Resolves when its ports are free. */
  close() {
    this.#child.ref();
    this.#child.kill("SIGKILL");
    return this.#exited;
  }

  async #post(command, parameters = {}) {
    const given = Object.entries(parameters).filter(([, value]) => value !== undefined);
    await this.#request("POST", `${command}?${new URLSearchParams(given)}`);
  }

  async #request(method, target) {
    const reply = await fetch(`http://${this.#control}/${target}`, { method, signal: AbortSignal.timeout(60_000) });
    const text = await reply.text();
    if (!reply.ok) throw new Error(text.trim() || reply.statusText);
    return text;
  }
}

module.exports = { serve };
