// A large directory, and the load of an idle page. Both print their figures.
"use strict";
const assert = require("node:assert/strict");
const { execFileSync } = require("node:child_process");
const net = require("node:net");
const { text } = require("node:stream/consumers");
const { config, gateway, inspect, open, put, sized, sleep, zk } = require("./support.cjs");

const median = (values) => values.toSorted((one, other) => one - other)[values.length >> 1];

/** The number of requests that the servers of `cell` have received, without these. */
let asked = 0;
const received = async (cell) => {
  const ask = async (server) => {
    const socket = net.connect(...server.split(":").reverse());
    socket.write("srvr");
    return Number((await text(socket)).match(/Received: (\d+)/)[1]) - asked;
  };
  asked += 1;
  return (await Promise.all(config[cell].split(",").map(ask))).reduce((sum, one) => sum + one);
};

module.exports = {
  async an_idle_page_causes_at_most_one_request_a_second(browser) {
    ["nyc", "sjc", "global"].forEach((cell) => put(`/zk/${cell}/idle/node`, "data"));
    const rate = async (seconds) => {
      const before = await received("global");
      await sleep(seconds * 1000);
      return (await received("global") - before) / seconds;
    };
    const { url } = await gateway();
    // From the first look on, the gateway checks the members every 30 s, with or without a page. The baseline has one check.
    await fetch(`${url}v1/cells`);
    await sleep(10_000);
    const [baseline, rates] = [await rate(30), {}];
    const page = await open(browser, url);
    for (const hash of ["/zk/global/idle/node", ...sized([], ["/zk/*/idle/node", "/zk/*/idle?view=locks"])]) {
      await page.goto(`${url}#${hash}`);
      await page.says("live");
      await sleep(2000);
      rates[hash] = +(await rate(sized(30, 60)) - baseline).toFixed(2);
    }
    console.log(`        requests a second to three servers, above the gateway's own ${baseline}: ${JSON.stringify(rates)}`);
    assert.ok(Math.max(...Object.values(rates)) <= 1);
  },

  async a_large_directory_sorts_filters_and_scrolls(browser) {
    const root = "/zk/sjc/large";
    const name = (number) => `job-${String(number).padStart(6, "0")}`;
    const [count, largest] = sized([10_000, name(7777)], [100_000, name(77_777)]);
    put(`${root}/${largest}`, "the largest");
    for (let start = 0; start < count; start += 10_000) {
      zk("touch", ...Array.from({ length: 10_000 }, (_, number) => `${root}/${name(start + number)}`));
    }
    const [listed, shown] = [[], []];
    let page;
    for (let round = 0; round < sized(1, 7); round += 1) {
      await page?.close();
      // A new gateway has nothing in its cache.
      page = await open(browser, `${(await gateway()).url}#/zk/sjc?view=search`);
      await sleep(1000);
      const start = performance.now();
      execFileSync("zk", ["ls", root], { stdio: "ignore" });
      listed.push(performance.now() - start);
      shown.push(await page.evaluate(async (hash) => {
        const begun = performance.now();
        location.hash = hash;
        while (!document.querySelector("[role=gridcell] a")) await new Promise(requestAnimationFrame);
        return performance.now() - begun;
      }, root));
    }
    const [ls, rows] = [median(listed), median(shown)];
    console.log(`        first of ${count} rows after ${rows.toFixed()} ms, zk ls after ${ls.toFixed()} ms: ${(rows / ls).toFixed(2)} times`);

    const grid = page.getByRole("grid");
    await page.setViewportSize({ width: 1360, height: 4400 });
    for (const number of [count / 2, count - 1, 0]) {
      await grid.evaluate((element, top) => element.scrollTo(0, top), number * 26);
      await page.getByRole("row", { name: new RegExp(`${name(number)} 0 B`) }).waitFor();
      assert.ok(await page.getByRole("row").count() <= 200);
    }
    await page.setViewportSize({ width: 1360, height: 800 });
    await page.press("Size");
    await page.locator("#child-0", { hasText: largest }).waitFor({ timeout: 120_000 });
    await page.says("live");
    await inspect(page, "directory");
    await page.locator("#filter").pressSequentially(largest.slice(0, -2).toUpperCase());
    const summary = `100 of ${count.toLocaleString("en")} children`;
    await page.shows(summary);
    await page.reload();
    await page.locator("#child-0", { hasText: largest }).waitFor();
    await page.shows(summary);
  },
};
