"use strict";
// Uses the C client of ZooKeeper and a client in JavaScript on a new server. NODE_PATH has both.

const assert = require("node:assert");
const { promisify } = require("node:util");
const ZooKeeper = require("zookeeper");
const { createClient, ACL, CreateMode } = require("node-zookeeper-client");
const { serve } = require("zkcells");

const { ZOO_EPHEMERAL, ZOO_SEQUENCE, ZOO_CONTAINER, ZOO_LOG_LEVEL_ERROR } = ZooKeeper.constants;

async function main() {
  const server = await serve();
  const c = new ZooKeeper.Promise({ connect: server.address, timeout: 5000, debug_level: ZOO_LOG_LEVEL_ERROR });
  c.init({});
  await c.on_connected();
  const js = createClient(server.address);
  js.connect();
  await new Promise((resolve) => js.once("connected", resolve));
  const call = (name, ...values) => promisify(js[name].bind(js))(...values);

  // Each client sees what the other one writes.
  assert.equal(await c.create("/a", "1", 0), "/a");
  const changed = new Promise((resolve) => c.w_get("/a", (type, state, path) => resolve(path)));
  await new Promise((resolve) => setImmediate(resolve));
  assert.equal((await c.get("/a", false))[1].toString(), "1");
  await call("setData", "/a", Buffer.from("2"), 0);
  assert.equal(await changed, "/a");
  assert.equal((await c.get("/a", false))[1].toString(), "2");
  assert.equal(await c.create("/a/n-", "", ZOO_EPHEMERAL | ZOO_SEQUENCE), "/a/n-0000000000");
  assert.equal(await call("create", "/a/n-", null, ACL.OPEN_ACL_UNSAFE, CreateMode.EPHEMERAL_SEQUENTIAL), "/a/n-0000000001");
  assert.deepEqual((await c.get_children("/a", false)).sort(), ["n-0000000000", "n-0000000001"]);
  await c.create("/container", "", ZOO_CONTAINER);
  assert.equal((await c.get_acl("/a"))[0][0].auth, "anyone");
  await assert.rejects(c.delete_("/a", 7), /bad version/);

  const transaction = js.transaction().create("/b").check("/a", 1).setData("/a", Buffer.from("3"), 1).remove("/b", 0);
  assert.equal((await promisify(transaction.commit.bind(transaction))()).length, 4);

  // The ephemeral nodes of a session end with it.
  const gone = new Promise((resolve) => c.w_get_children("/a", () => resolve()));
  await server.expire(js.getSessionId().toString("hex"));
  await gone;
  assert.deepEqual(await c.get_children("/a", false), ["n-0000000000"]);
  js.close();
  c.close();
  server.close();
}

main().then(
  () => process.exit(0),
  (error) => {
    console.error(error);
    process.exit(1);
  },
);
