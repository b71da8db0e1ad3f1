// End-to-end tests of the gateway's web UI. See tests/long.d/web-ui.
"use strict";
const assert = require("node:assert/strict");
const { execFileSync, spawn } = require("node:child_process");
const { once } = require("node:events");
const { readFileSync } = require("node:fs");
const { chromium } = require("playwright-core");

const [readOnly, writable, behindNginx, shots] = process.argv.slice(2);
const zk = (...args) => execFileSync("zk", args, { encoding: "utf8", stdio: ["ignore", "pipe", "ignore"] });
const root = "/zk/nyc/page";
const children = [];

const serverOf = (cell) => Number(readFileSync(`${process.env.ZKCELLS_RUN}/${cell}/1/pid`, "utf8"));
const put = (path, data) => {
  zk("touch", "-p", path);
  execFileSync("zk", ["set", path, "-"], { input: data });
};

const a_node_is_never_shown_under_the_path_of_another = async (browser) => {
  put("/zk/nyc/same", "data of nyc");
  put("/zk/sjc/same", "data of sjc");
  const page = await browser.newPage();
  await page.goto(`${writable}/#/zk/nyc/same`);
  await page.getByText("data of nyc").waitFor();
  process.kill(serverOf("sjc"), "SIGSTOP");
  try {
    await page.locator("#path").fill("/zk/sjc/same");
    await page.keyboard.press("Enter");
    await page.locator("h1", { hasText: "/zk/sjc/same" }).waitFor();
    assert.doesNotMatch(await page.locator("article").innerText(), /data of nyc|Edit|Delete/);
    assert.notEqual(await page.locator("#live").textContent(), "live");
  } finally {
    process.kill(serverOf("sjc"), "SIGCONT");
  }
  await page.getByText("data of sjc").waitFor();
};

const the_editor_keeps_carriage_returns = async (browser) => {
  const page = await browser.newPage();
  const button = (name) => page.getByRole("button", { name, exact: true });
  put("/zk/nyc/crlf", "a=1\r\nb=2\r\n");
  await page.goto(`${writable}/#/zk/nyc/crlf`);
  await button("Edit").click();
  await page.keyboard.press("Control+End");
  await page.keyboard.type("c=3\n");
  await button("Save").click();
  await page.locator("pre", { hasText: "c=3" }).waitFor();
  assert.equal(zk("cat", "/zk/nyc/crlf"), "a=1\r\nb=2\r\nc=3\r\n");
  // A text area cannot keep mixed line ends.
  put("/zk/nyc/crlf", "mixed\r\nends\n");
  await page.locator("pre", { hasText: "mixed" }).waitFor();
  assert.equal(await button("Edit").isDisabled(), true);
};

const changes_and_writes_pass_a_default_nginx = async (browser) => {
  put("/zk/nyc/via-nginx", "before");
  const page = await browser.newPage();
  await page.goto(`${behindNginx}/#/zk/nyc/via-nginx`);
  await page.getByText("before").waitFor();
  await page.locator("#live", { hasText: /^live$/ }).waitFor();
  put("/zk/nyc/via-nginx", "after");
  await page.getByText("after").waitFor();
  await page.getByRole("button", { name: "Delete" }).click();
  await page.locator("#yes").click();
  await page.locator("h1", { hasText: /nyc$/ }).waitFor();
};

const without_events_the_page_says_so_and_polls = async (browser) => {
  put("/zk/nyc/unwatched", "before");
  const page = await browser.newPage();
  await page.route("**/v1/changes*", () => {});
  await page.goto(`${readOnly}/#/zk/nyc/unwatched`);
  await page.getByText("before").waitFor();
  assert.notEqual(await page.locator("#live").textContent(), "live");
  put("/zk/nyc/unwatched", "after");
  await page.getByText("after").waitFor();
};

const writes_spare_a_node_that_was_created_again = async (browser) => {
  const path = "/zk/nyc/recreated";
  const page = await browser.newPage();
  const button = (name) => page.getByRole("button", { name, exact: true });
  const recreate = (data) => {
    zk("rm", path);
    zk("create", path, data);
  };
  zk("create", path, "first");
  await page.goto(`${writable}/#${path}`);
  await button("Edit").click();
  recreate("second");
  await page.getByText("changed the data since").waitFor();
  await button("Save").click();
  await page.locator("#note", { hasText: "created again" }).waitFor();
  assert.equal(zk("cat", path), "second");
  await button("Cancel").click();
  await button("Delete").click();
  recreate("third");
  await page.locator("#yes").click();
  await page.locator("#refusal", { hasText: "created again" }).waitFor();
  assert.equal(zk("cat", path), "third");
};

const two_dots_do_not_lead_into_another_cell = async (browser) => {
  put("/zk/sjc/dots", "data of sjc");
  const page = await browser.newPage();
  await page.goto(`${readOnly}/#/zk/nyc/../sjc/dots`);
  await page.locator("#note", { hasText: "cannot be named" }).waitFor();
  assert.doesNotMatch(await page.locator("article").innerText(), /data of sjc/);
};

const an_address_may_have_a_plain_percent_sign = async (browser) => {
  put("/zk/nyc/100%", "all of it");
  const page = await browser.newPage();
  await page.goto(`${readOnly}/#/zk/nyc/100%`);
  await page.getByText("all of it").waitFor();
};

const a_node_disappears_when_it_becomes_unreadable = async (browser) => {
  put("/zk/sjc/closing", "a secret");
  const page = await browser.newPage();
  await page.goto(`${readOnly}/#/zk/sjc/closing`);
  await page.getByText("a secret").waitFor();
  await page.locator("#live", { hasText: /^live$/ }).waitFor();
  zk("acl", "set", "world:anyone:a", "/zk/sjc/closing");
  await page.getByText("a secret").waitFor({ state: "detached" });
};

const a_tour_shows_cells_nodes_locks_and_outages = async (browser) => {
  zk("touch", "-p", `${root}/config`);
  zk("set", `${root}/config`, '{"id": 12345678901234567890, "on": {}}');
  const holder = spawn("zk", ["lock", `${root}/lock`, "--", "sleep", "600"]);
  children.push(holder);

  for (const colorScheme of ["light", "dark"]) {
    const page = await browser.newPage({ colorScheme, viewport: { width: 1200, height: 750 } });
    const errors = [];
    page.on("pageerror", (error) => errors.push(error.message));
    const shot = (name) => page.screenshot({ path: `${shots}/${colorScheme}-${name}.png` });
    const row = (name) => page.getByRole("treeitem", { name, exact: true });
    const shows = (text) => page.locator("article").getByText(text).first().waitFor();

    // All cells, and from there with the keyboard only.
    await page.goto(readOnly);
    await shows("reachable");
    assert.equal(await page.locator("#cells tbody tr").count(), 3);
    await shot("cells");
    await row("global").focus();
    await page.keyboard.press("n");
    assert.equal(await page.locator("#cell").textContent(), "nyc");
    await page.keyboard.press("ArrowRight");
    await row("page").waitFor();
    await page.keyboard.press("p");
    await page.keyboard.press("ArrowRight");
    await row("config").waitFor();
    await page.keyboard.press("c");
    // Numbers keep all their digits.
    await shows('"id": 12345678901234567890');
    assert.equal(await page.getByRole("button", { name: "Edit" }).isVisible(), false);
    await shot("data");

    // Compressed data is unpacked.
    execFileSync("zk", ["set", `${root}/config`, "-"], { input: require("node:zlib").gzipSync('{"packed":1}') });
    await shows('"packed": 1');
    await shows("bytes, gzip");

    // Changes appear by themselves.
    zk("set", `${root}/config`, "changed");
    await shows("changed");
    zk("touch", `${root}/new`);
    await row("new").waitFor();
    zk("rm", `${root}/new`);
    await row("new").waitFor({ state: "detached" });
    zk("set", `${root}/config`, '{"id": 12345678901234567890, "on": {}}');

    // A lock, and who waits for it.
    await page.keyboard.press("/");
    await page.keyboard.type(`${root}/lock`);
    await page.keyboard.press("Enter");
    await shows(String(holder.pid));
    const waiter = spawn("zk", ["lock", `${root}/lock`, "--", "true"]);
    children.push(waiter);
    await shows("waits");
    await shot("lock");
    await page.goto(`${readOnly}/#${root}`);
    await page.locator("#who h2", { hasText: `${root}/lock` }).waitFor();
    waiter.kill();
    await page.locator("#who").getByText("waits").waitFor({ state: "detached" });

    // A work queue, and its claims.
    zk("queue", "put", `${root}-jobs`, "a", "b");
    const worker = spawn("zk", ["queue", "work", `${root}-jobs`, "--", "sleep", "1000"]);
    children.push(worker);
    while (!zk("queue", "ls", `${root}-jobs`).includes("claimed")) await page.waitForTimeout(50);
    await page.goto(`${readOnly}/#${root}-jobs`);
    await shows("A work queue: 2 items, 1 claimed, 0 set aside");
    await shows(String(worker.pid));
    worker.kill();
    await once(worker, "exit");
    zk("rm", "-r", "--force-top", `${root}-jobs`);

    // A semaphore, and its holder.
    const permit = spawn("zk", ["lock", "--permits", "3", `${root}-permits`, "--", "sh", "-c", "echo; exec sleep 1000"]);
    children.push(permit);
    await once(permit.stdout, "data");
    await page.goto(`${readOnly}/#${root}-permits`);
    await shows("Semaphore, limit 3: 1 held, 0 waiting");
    await shows(String(permit.pid));
    permit.kill();
    await once(permit, "exit");
    zk("rm", "-r", "--force-top", `${root}-permits`);

    // A group, and its member.
    zk("create", `${root}-group`, '{"recipe":"group"}');
    const member = spawn("zk", ["elock", `${root}-group/web-7`]);
    children.push(member);
    await page.goto(`${readOnly}/#${root}-group`);
    await page.locator("#who").getByText("Group", { exact: true }).waitFor();
    await page.locator("#who").getByText("web-7").waitFor();
    member.kill();
    await once(member, "exit");
    zk("rm", "-r", "--force-top", `${root}-group`);

    // The ranges of a shard lock. The example takes a second, so it is stopped while its workers hold them.
    const shards = spawn("target/debug/examples/shards");
    children.push(shards);
    let output = "";
    while (!output.includes("rows due")) output += (await once(shards.stdout, "data"))[0];
    shards.kill("SIGSTOP");
    await page.goto(`${readOnly}/#${output.match(/\/zk\/\S+/)[0]}`);
    await page.locator(".bar > span").first().waitFor();
    await shot("shards");
    shards.kill("SIGKILL");
    assert.deepEqual(errors, []);
    await page.close();
  }

  // Writes, and a change by another client meanwhile.
  const page = await browser.newPage();
  await page.goto(`${writable}/#${root}`);
  const button = (name) => page.getByRole("button", { name, exact: true });
  await button("New node").click();
  await page.keyboard.type("made");
  await page.keyboard.press("Enter");
  await page.locator("h1", { hasText: "made" }).waitFor();
  assert.equal(zk("cat", `${root}/made`), "");
  await button("Edit").click();
  await page.keyboard.type("by hand");
  zk("set", `${root}/made`, "by another");
  await page.getByText("changed the data since").waitFor();
  await button("Save").click();
  await page.getByText("version conflict").waitFor();
  assert.equal(zk("cat", `${root}/made`), "by another");
  await button("Cancel").click();
  await button("Edit").click();
  await page.keyboard.press("Control+A");
  await page.keyboard.type("by hand");
  await button("Save").click();
  await page.locator("pre", { hasText: "by hand" }).waitFor();
  assert.equal(zk("cat", `${root}/made`), "by hand");
  await button("Delete").click();
  await page.screenshot({ path: `${shots}/delete.png` });
  await page.locator("#yes").click();
  await page.locator("h1", { hasText: /page$/ }).waitFor();
  assert.throws(() => zk("cat", `${root}/made`));

  // A cell without a server.
  process.kill(serverOf("nyc"), "SIGKILL");
  await page.getByText("nyc is unreachable").waitFor();
  await page.screenshot({ path: `${shots}/away.png` });
  execFileSync("up", ["nyc", "1"]);
  await page.getByText("nyc is unreachable").waitFor({ state: "detached" });
};

const tests = [
  a_node_is_never_shown_under_the_path_of_another,
  the_editor_keeps_carriage_returns,
  changes_and_writes_pass_a_default_nginx,
  without_events_the_page_says_so_and_polls,
  writes_spare_a_node_that_was_created_again,
  two_dots_do_not_lead_into_another_cell,
  an_address_may_have_a_plain_percent_sign,
  a_node_disappears_when_it_becomes_unreadable,
  a_tour_shows_cells_nodes_locks_and_outages,
];

const main = async () => {
  const browser = await chromium.launch({
    executablePath: "/usr/bin/chromium",
    args: ["--no-sandbox", "--no-proxy-server", "--host-resolver-rules=MAP zk.example 127.0.0.1"],
  });
  try {
    for (const test of tests) {
      try {
        await test(browser);
        console.log(`ok      ${test.name}`);
      } catch (error) {
        console.error(`FAILED  ${test.name}`, error);
        process.exitCode = 1;
      }
      await Promise.all(browser.contexts().map((context) => context.close()));
    }
    console.log(`screenshots are in ${shots}`);
  } finally {
    children.forEach((child) => child.kill());
    await browser.close();
  }
};
main().catch((error) => {
  console.error(error);
  process.exitCode = 1;
});
