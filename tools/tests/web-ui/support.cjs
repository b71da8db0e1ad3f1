// What the browser tests share: `zk`, gateways, the servers of the cells, and checks of a page.
"use strict";
const assert = require("node:assert/strict");
const { execFileSync, spawn } = require("node:child_process");
const { once } = require("node:events");
const { readFileSync, writeFileSync } = require("node:fs");
const net = require("node:net");

const run = process.env.ZKCELLS_RUN;
const config = JSON.parse(readFileSync(process.env.ZK_CLIENT_CONFIG, "utf8"));
const sleep = (millis) => new Promise((resolve) => setTimeout(resolve, millis));

/** Returns `short`, or with ZKCELLS_LONG `full`. */
const sized = (short, full) => (process.env.ZKCELLS_LONG ? full : short);

/** What to undo after the current test, and the errors of its pages. */
const [cleanups, pageErrors] = [[], []];

const bytes = (args, input) => execFileSync("zk", args, { input, maxBuffer: 1 << 28, stdio: "pipe" });
const zk = (...args) => bytes(args).toString();
const put = (path, data) => {
  zk("--literal", "touch", "-p", path);
  bytes(["--literal", "set", "--allow-invalid-json", path, "-"], data);
};

const background = (command, ...args) => {
  const child = spawn(command, args);
  cleanups.push(async () => child.exitCode === null && child.signalCode === null && child.kill() && child.kill("SIGCONT") && once(child, "exit"));
  return child;
};

/** Starts a gateway, with more `cells` than the real ones. Returns its process, with its `url` and its `log`. */
const gateway = async (options = [], cells = {}) => {
  const file = `${run}/gateway.json`;
  writeFileSync(file, JSON.stringify({ ...config, ...cells }));
  const child = background("zk", "--config", file, "gateway", "--port", "0", "--http", "127.0.0.1:0", ...options);
  child.log = "";
  child.stderr.on("data", (text) => (child.log += text));
  let output = "";
  while (!/http on .*\n/.test(output)) output += (await once(child.stdout, "data"))[0];
  return Object.assign(child, { config: file, address: output.match(/listening on (.*)/)[1], url: `http://${output.match(/http on (.*)/)[1]}/` });
};

/** Starts `zk ui --write`. */
const writableUi = async (...options) => {
  const child = background("zk", "ui", "--write", "--http", "127.0.0.1:0", ...options);
  child.log = "";
  child.stderr.on("data", (text) => (child.log += text));
  const [line] = await once(child.stdout, "data");
  return Object.assign(child, { url: line.toString().match(/http\S+/)[0] });
};

const signal = (cell, number, name) => process.kill(Number(readFileSync(`${run}/${cell}/${number}/pid`, "utf8")), name);

/** Freezes servers until the returned function is called, or the test ends. */
const freeze = (cell, numbers = [1]) => {
  const thaw = () => numbers.forEach((number) => signal(cell, number, "SIGCONT"));
  numbers.forEach((number) => signal(cell, number, "SIGSTOP"));
  cleanups.push(thaw);
  return thaw;
};

const listen = async (handler) => {
  const server = net.createServer(handler).listen(0, "127.0.0.1");
  await once(server, "listening");
  cleanups.push(() => void server.close());
  return server;
};

/** Returns an address at which the replies of `cell` take `millis` longer. */
const slowed = async (cell, millis) => {
  const server = await listen((client) => {
    const upstream = net.connect(...config[cell].split(":").reverse());
    client.on("error", () => upstream.destroy()).pipe(upstream);
    upstream.on("data", (data) => setTimeout(() => client.write(data), millis));
    upstream.on("error", () => {}).on("close", () => setTimeout(() => client.end(), millis));
  });
  return `127.0.0.1:${server.address().port}`;
};

/** Returns an `address` of `cell`, and `forget()`, after which its open connections get nothing, as behind a firewall. */
const forgetful = async (cell) => {
  const open = [];
  const server = await listen((client) => {
    const upstream = net.connect(...config[cell].split(":").reverse());
    client.on("error", () => {}).pipe(upstream).on("error", () => {}).pipe(client);
    open.push(client, upstream);
  });
  return { address: `127.0.0.1:${server.address().port}`, forget: () => open.forEach((socket) => socket.unpipe()) };
};

/** Returns an `address` of `cell`, and `samples()`, which says how often `cons` was sent to it. */
const countingSamples = async (cell) => {
  let samples = 0;
  const server = await listen((client) => {
    const upstream = net.connect(...config[cell].split(":").reverse());
    client.once("data", (data) => (samples += data.toString().startsWith("cons")));
    client.on("error", () => {}).pipe(upstream).on("error", () => {}).pipe(client);
  });
  return { address: `127.0.0.1:${server.address().port}`, samples: () => samples };
};

const freePort = async () => {
  const server = await listen();
  const { port } = server.address();
  await once(server.close(), "close");
  return port;
};

/** Opens `url` in a new page, which gets some shorthands. */
const open = async (browser, url, options = {}) => {
  const page = await browser.newPage({ viewport: { width: 1360, height: 800 }, ...options });
  page.on("pageerror", (error) => pageErrors.push(error.stack));
  page.on("request", (request) => request.url().startsWith(new URL(url).origin) || pageErrors.push(`request to ${request.url()}`));
  const view = page.locator("#view");
  Object.assign(page, {
    view,
    shows: (text) => view.getByText(text).first().waitFor(),
    hides: (text) => view.getByText(text).first().waitFor({ state: "detached" }),
    says: (text) => page.locator("#live", { hasText: new RegExp(`^${text}$`) }).waitFor(),
    press: (name) => page.getByRole("button", { name, exact: true }).last().click(),
    row: (name) => page.getByRole("grid").getByRole("link", { name, exact: true }),
    enter: async (pattern) => {
      await page.locator("#path").fill(pattern);
      await page.keyboard.press("Enter");
    },
  });
  await options.before?.(page);
  await page.goto(url);
  return page;
};

/** Takes screenshots, and runs axe-core: light, and at full size also dark and on a phone. */
const inspect = async (page, name) => {
  const size = page.viewportSize();
  await page.evaluate(require("axe-core").source);
  const others = sized([], [["dark", "dark", size], ["narrow", "light", { width: 390, height: 800 }]]);
  for (const [variant, colorScheme, viewport] of [...others, ["light", "light", size]]) {
    await page.emulateMedia({ colorScheme });
    await page.setViewportSize(viewport);
    await page.screenshot({ path: `target/web-ui/${name}-${variant}.png` });
    const { violations } = await page.evaluate(() => axe.run({ preload: false }));
    const serious = violations.filter(({ impact }) => ["serious", "critical"].includes(impact));
    assert.deepEqual(serious.map(({ id, nodes }) => `${id}: ${nodes[0].html} ${nodes[0].failureSummary}`), [], `${name}, ${variant}`);
    assert.ok(await page.evaluate(() => document.documentElement.scrollWidth <= innerWidth), `${name}, ${variant}: wider than the screen`);
  }
};

module.exports = {
  background, bytes, cleanups, config, countingSamples, forgetful, freePort, freeze, gateway, inspect, open, pageErrors, put, run,
  signal, sized, sleep, slowed, writableUi, zk,
};
