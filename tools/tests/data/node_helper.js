// The npm package, with node-zookeeper-client 1.1.3 as the client. Run by tools/tests/long.d/clients.
"use strict";

const assert = require("node:assert/strict");
const { execFileSync } = require("node:child_process");
const { once } = require("node:events");
const { test } = require("node:test");
const tls = require("node:tls");
const { promisify } = require("node:util");
const { createClient } = require("node-zookeeper-client");
const { serve } = require("zkcells");

const EPHEMERAL = 1;

/** Runs `body` with a server whose sessions do not expire by themselves, and a function that connects a client. */
function withServer(name, settings, body) {
  test(name, { timeout: 60_000 }, async (context) => {
    const server = await serve("--min-session-timeout=10m", { maxSessionTimeout: "10m", ...settings });
    context.after(() => server.close());
    await body(server, async (address = server.address) => {
      const client = createClient(address, { spinDelay: 10 });
      context.after(() => client.close());
      client.connect();
      await once(client, "connected");
      return client;
    });
  });
}

const call = (client, method, ...rest) => promisify(client[method]).call(client, ...rest);
const session = (client) => client.getSessionId().toString("hex");
const modes = async (server) => (await server.state()).map((member) => member.mode).sort();
const memberOf = async (server, client) => (await server.state()).find((it) => it.sessions.includes(session(client))).id;

withServer("nodes and sessions survive a stop, a restart and a drop", {}, async (server, connect) => {
  const client = await connect();
  await call(client, "create", "/mine", EPHEMERAL);
  await Promise.all([once(client, "disconnected"), server.stop()]);
  assert.deepEqual(await modes(server), ["stopped"]);
  for (const fault of [() => server.start(), () => server.restart(), () => server.drop(session(client))]) {
    await Promise.all([once(client, "connected"), fault()]);
    assert.ok(await call(client, "exists", "/mine"));
  }
  await Promise.all([once(client, "expired"), server.expire(session(client))]);
});

withServer("a client moves to another member", { members: 3, port: [0, 0] }, async (server, connect) => {
  const client = await connect();
  const first = await memberOf(server, client);
  await Promise.all([once(client, "connected"), server.stop(first)]);
  assert.notEqual(await memberOf(server, client), first);
  assert.deepEqual(await modes(server), ["follower", "leader", "stopped"]);
  await server.heal();
  assert.deepEqual(await modes(server), ["follower", "follower", "leader"]);
});

for (const [readOnlyMode, mode] of [[false, "looking"], [true, "read-only"]]) {
  withServer(`members without a quorum are ${mode}`, { members: 3, readOnlyMode }, async (server, connect) => {
    const client = await connect();
    await Promise.all([once(client, "disconnected"), server.loseQuorum()]);
    assert.deepEqual(await modes(server), [mode, mode, mode]);
    await Promise.all([once(client, "connected"), server.restoreQuorum()]);
    await call(client, "create", "/a");
  });
}

withServer("only the matching request loses its reply", {}, async (server, connect) => {
  const [client, other] = [await connect(), await connect()];
  await server.loseReply({ op: "create", path: "/a b&c" });
  await call(client, "create", "/a b");
  await assert.rejects(call(client, "create", "/a b&c"), { name: "CONNECTION_LOSS" });
  assert.ok(await call(other, "exists", "/a b&c"));
  await server.reset();
  assert.equal(await call(other, "exists", "/a b&c"), null);
});

withServer("loseReply also takes the operation and the path as two arguments", {}, async (server, connect) => {
  const client = await connect();
  await server.loseReply("create", "/x");
  await call(client, "getChildren", "/");
  await call(client, "create", "/a");
  await assert.rejects(call(client, "create", "/x"), { name: "CONNECTION_LOSS" });
});

withServer("no argument is ignored or misread", { members: 3 }, async (server) => {
  const misuses = [
    ["loseReply", { operation: "create" }],
    ["loseReply", { op: "create" }, "/x"],
    ["loseReply", ["create", "/x"]],
    ["loseQuorum", 1],
    ["heal", 1],
    ["reset", "/app"],
    ["delay", 100, 1],
    ["stop", 1, 2],
    ["stop", null],
    ["stop", undefined],
    ["expire", undefined],
    ["drop", 1234n],
  ];
  for (const [method, ...values] of misuses) await assert.rejects(server[method](...values), TypeError, method);
  await assert.rejects(serve(3), TypeError);
  assert.deepEqual(await modes(server), ["follower", "follower", "leader"]);
});

withServer("the clock expires only disconnected sessions", { members: 3 }, async (server, connect) => {
  const [lost, kept] = [await connect(server.addresses[0]), await connect(server.addresses[1])];
  await call(lost, "create", "/lost", EPHEMERAL);
  await call(kept, "create", "/kept", EPHEMERAL);
  await server.stop(1);
  await server.advance(660_000);
  const observer = await connect(server.addresses[2]);
  assert.deepEqual((await call(observer, "getChildren", "/")).sort(), ["kept", "zookeeper"]);
});

const request = "req -x509 -newkey rsa:2048 -nodes -subj /CN=localhost -out cert.pem -keyout key.pem";
execFileSync("openssl", request.split(" "), { stdio: "ignore" });
withServer("the TLS port accepts TLS", { securePort: 0, listenCert: "cert.pem", listenKey: "key.pem" }, async (server) => {
  const [host, port] = server.secureAddress.split(":");
  const socket = tls.connect({ host, port, rejectUnauthorized: false });
  await once(socket, "secureConnect");
  assert.equal(socket.getPeerCertificate().subject.CN, "localhost");
  socket.destroy();
});

withServer("errors say why", {}, async (server) => {
  await assert.rejects(server.stop(2), /member/);
  await assert.rejects(serve({ port: server.address.split(":")[1] }), /has exited/);
});
