// Slow, frozen and dead cells, and a gateway that fails.
"use strict";
const assert = require("node:assert/strict");
const { execFileSync } = require("node:child_process");
const { cleanups, forgetful, freePort, freeze, gateway, inspect, open, put, signal, sleep, slowed, writableUi } = require("./support.cjs");

/** Waits until the page lists `cell` in `state`, and returns how long that took in milliseconds. */
const until = async (page, cell, state) => {
  const start = Date.now();
  const isListed = ([name, wanted]) => [...document.querySelectorAll(`#cells .${wanted}`)].some((one) => one.firstChild.data === name);
  await page.waitForFunction(isListed, [cell, state], { polling: 20 });
  return Date.now() - start;
};

module.exports = {
  async an_outage_is_shown_within_two_seconds(browser) {
    const page = await open(browser, (await gateway()).url);
    const times = [];
    for (const pause of [1500, 1800, 2100, 2400]) {
      await until(page, "global", "up");
      await sleep(pause);
      const thaw = freeze("global", pause % 600 ? [1, 2, 3] : [3, 2, 1]);
      times.push(await until(page, "global", "unknown"));
      thaw();
    }
    await until(page, "global", "up");
    const thaw = freeze("global", [1]);
    await until(page, "global", "degraded");
    thaw();
    signal("sjc", 1, "SIGKILL");
    cleanups.push(() => void execFileSync("up", { stdio: "ignore" }));
    times.push(await until(page, "sjc", "down"));
    console.log(`        three frozen servers, four times, and a killed one: shown after ${times.join(", ")} ms`);
    await page.locator(".fleet tbody tr").first().filter({ hasText: /sjc.*no server responds/ }).waitFor();
    await inspect(page, "outage");
    assert.ok(Math.max(...times) < 2000);
  },

  async a_node_is_never_shown_under_the_path_of_another(browser) {
    ["nyc", "sjc"].forEach((cell) => put(`/zk/${cell}/same/node`, `data of ${cell}`));
    const page = await open(browser, `${(await writableUi()).url}#/zk/nyc/same/node`);
    await page.shows("data of nyc");
    const thaw = freeze("sjc");
    await page.enter("/zk/sjc/same/node");
    await page.locator("h1", { hasText: "/zk/sjc/same/node" }).waitFor();
    assert.doesNotMatch(await page.view.innerText(), /nyc|Edit|Delete/);
    assert.notEqual(await page.locator("#live").textContent(), "live");
    await page.says("no reply from sjc");
    // The late reply of sjc must not appear here.
    await page.enter("/zk/nyc/same/node");
    await page.shows("data of nyc");
    thaw();
    await until(page, "sjc", "up");
    await sleep(1000);
    assert.doesNotMatch(await page.view.innerText(), /sjc/);
  },

  async a_node_is_not_live_while_its_cell_or_the_gateway_is_frozen(browser) {
    put("/zk/nyc/frozen", "before");
    const served = await gateway();
    const page = await open(browser, `${served.url}#/zk/nyc/frozen`);
    await page.says("live");
    const thaw = freeze("nyc");
    await page.says("no reply from nyc");
    await page.getByRole("alert").getByText("may be out of date").waitFor();
    thaw();
    await page.says("live");
    served.kill("SIGSTOP");
    await sleep(3000);
    assert.notEqual(await page.locator("#live").textContent(), "live");
    await page.says("no connection to the gateway");
    put("/zk/nyc/frozen", "after");
    served.kill("SIGCONT");
    await page.says("live");
    await page.locator("pre", { hasText: "after" }).waitFor({ timeout: 1000 });
  },

  async a_session_that_dies_silently_is_not_live_for_long(browser) {
    put("/zk/sjc/firewalled", "before");
    const { address, forget } = await forgetful("sjc");
    const page = await open(browser, `${(await gateway([], { sjc: address })).url}#/zk/sjc/firewalled`);
    await page.says("live");
    await sleep(500);
    forget();
    const start = Date.now();
    await page.waitForFunction(() => document.getElementById("live").textContent !== "live", null, { polling: 20 });
    console.log(`        no longer live after ${Date.now() - start} ms`);
    assert.ok(Date.now() - start < 6500);
    put("/zk/sjc/firewalled", "after");
    await page.locator("pre", { hasText: "after" }).waitFor({ timeout: 60_000 });
  },

  async slow_and_dead_cells_delay_no_others(browser) {
    ["nyc", "sjc"].forEach((cell) => put(`/zk/${cell}/far/node`, "first"));
    const cells = { dead: `127.0.0.1:${await freePort()}`, slow: { addrs: await slowed("sjc", 700), root: "/zk/sjc" } };
    const { url } = await gateway([], cells);
    const page = await open(browser, `${url}#/zk/*/far/node`);
    const column = (name) => page.getByRole("region", { name });
    await column("nyc").getByText("first").waitFor();
    assert.doesNotMatch(await column("slow").innerText(), /first|missing/);
    await column("slow").getByText("first").waitFor();
    await column("dead").getByText("down").waitFor();
    await page.says("dead is down");
    put("/zk/nyc/far/node", "second");
    await column("nyc").getByText("second").waitFor({ timeout: 8000 });
    await inspect(page, "compare-outage");
    await page.goto(`${url}#/zk/*/far/*`);
    await page.getByRole("row", { name: "slow loading" }).waitFor();
    await page.shows("1 path compared in 4 cells, 1 with drift");
    await page.getByRole("row", { name: "dead down" }).waitFor();
    await page.goto(`${url}#/zk/*/far?view=locks`);
    await page.shows("Searched 4 of 5 cells");
    await page.goto(`${url}#/zk/*/far?view=search&name=node`);
    await page.shows("3 results");
    await page.shows(/Incomplete: .*dead/);
    const thaw = freeze("nyc");
    await page.goto(`${url}#/zk/*/far?view=search&name=other`);
    await page.shows(/not finished: .*nyc/);
    await page.press("Cancel");
    await page.shows("Cancelled");
    thaw();
    await page.goto(`${url}#/zk/slow/far/node`);
    await page.says("live");
  },

  async many_pages_of_one_browser_do_not_block_each_other(browser) {
    put("/zk/nyc/popular", "before");
    const [{ url }, context, pages] = [await gateway(), await browser.newContext(), []];
    for (let count = 0; count < 7; count += 1) {
      pages.push(await context.newPage());
      await pages.at(-1).goto(`${url}#/zk/nyc/popular`);
      await pages.at(-1).getByText("before").waitFor();
    }
    put("/zk/nyc/popular", "after");
    for (const page of pages) await page.getByText("after").waitFor();
  },

  async without_events_the_web_ui_shows_a_notice_and_polls(browser) {
    put("/zk/nyc/unwatched", "before");
    const before = (page) => page.route("**/v1/changes*", () => {});
    const page = await open(browser, `${(await gateway()).url}#/zk/nyc/unwatched`, { before });
    await page.shows("before");
    await page.says("no events; reloading every 2 s");
    put("/zk/nyc/unwatched", "after");
    await page.shows("after");
  },
};
