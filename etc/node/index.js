"use strict";

const { spawn } = require("node:child_process");
const { existsSync } = require("node:fs");
const { join } = require("node:path");
const { createInterface } = require("node:readline");

const packaged = join(__dirname, "bin", "zk");

/**
 * Starts a ZooKeeper server with an empty tree. It exits when this process does, at the latest.
 *
 * @param {...string} options options of `zk serve`, such as "--tick=100ms"
 * @returns {Promise<Server>}
 */
async function serve(...options) {
  const fixed = ["serve", "--memory", "--port=0", "--control=127.0.0.1:0", "--exit-with-parent"];
  const program = existsSync(packaged) ? packaged : "zk";
  const child = spawn(program, [...fixed, ...options], { stdio: ["ignore", "pipe", "inherit"] });
  const failed = new Promise((_, reject) => child.once("error", reject));
  const addresses = [];
  const lines = createInterface({ input: child.stdout });
  const started = (async () => {
    for await (const line of lines) {
      addresses.push(line.split(" ").pop());
      if (addresses.length === 2) return new Server(child, ...addresses);
    }
    throw new Error("zk serve has exited; its error is above");
  })();
  return Promise.race([started, failed]);
}

class Server {
  #child;
  #control;

  constructor(child, address, control) {
    /** Where clients connect, such as "127.0.0.1:41234". */
    this.address = address;
    this.#child = child;
    this.#control = control;
    // This process may exit without `close`.
    child.unref();
    child.stdout.unref();
  }

  /** Deletes all nodes, except the nodes from --tree. Sessions stay open. */
  reset() {
    return this.#post("reset");
  }

  /** Expires a session, as if it had timed out. `session` is hexadecimal: `client.getSessionId().toString("hex")`. */
  expire(session) {
    return this.#post(`expire?session=${session}`);
  }

  /** Closes all connections. Clients can reconnect at once, and keep their sessions. */
  drop() {
    return this.#post("drop");
  }

  /** Delays each reply from now on. */
  delay(milliseconds) {
    return this.#post(`delay?ms=${milliseconds}`);
  }

  /** Stops the server. */
  close() {
    this.#child.kill("SIGKILL");
  }

  async #post(command) {
    const reply = await fetch(`http://${this.#control}/${command}`, { method: "POST" });
    if (!reply.ok) throw new Error((await reply.text()).trim());
  }
}

module.exports = { serve };
