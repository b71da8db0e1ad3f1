// Many cells at once.
"use strict";
const assert = require("node:assert/strict");
const { spawnSync } = require("node:child_process");
const { mkdirSync, writeFileSync } = require("node:fs");
const { dirname } = require("node:path");
const { config, gateway, inspect, open, run, sleep, zk } = require("./support.cjs");

let fleets = 0;

/** Starts a gateway with the cells c00, c01 and so on, which share two servers. `nodesOf` returns a cell's data by path. */
const fleet = async (count, nodesOf) => {
  const root = `fleet-${process.pid}-${fleets += 1}`;
  const cells = {};
  for (let number = 0; number < count; number += 1) {
    const name = `c${String(number).padStart(2, "0")}`;
    const host = number % 2 === 0 ? "nyc" : "sjc";
    cells[name] = { addrs: config[host], root: `/zk/${host}/${root}/${name}` };
    for (const [path, data] of Object.entries(nodesOf(name))) {
      const file = `${run}/${root}/${host}/${name}${path}`;
      mkdirSync(dirname(file), { recursive: true });
      writeFileSync(file, JSON.stringify(data));
    }
  }
  for (const host of ["nyc", "sjc"]) zk("cp", "-r", "--yes", "--no-undo", `dir:${run}/${root}/${host}`, `/zk/${host}/${root}`);
  const without = Object.fromEntries(Object.keys(config).map((name) => [name, undefined]));
  return gateway([], { ...without, ...cells });
};

const rowsOf = async (page, label) => {
  const rows = await page.getByRole("group", { name: label }).locator("tbody tr").allInnerTexts();
  return rows.map((row) => row.replace(/\s+/g, " ").trim());
};

module.exports = {
  async drift_ignores_only_named_fields_and_includes_descendants(browser) {
    const { url } = await fleet(12, (cell) => ({
      "/app/config": { site: cell, pool: 10 },
      "/app/flags/beta": { on: ["c07", "c09"].includes(cell) },
      ...(cell !== "c03" && { "/app/limits/rate": { max: 5 } }),
    }));
    const page = await open(browser, `${url}#/zk/*/app/*`);
    await page.shows("5 paths compared in 12 cells, 3 with drift");
    await page.getByLabel("Ignore fields").pressSequentially("site\n");
    await page.shows("5 paths compared in 12 cells, 2 with drift");
    assert.deepEqual(await rowsOf(page, "Groups of equal cells"),
      ["c03 outlier /app/limits is missing", "c07 c09 outlier /app/flags/beta: on is true", "9 cells no drift"]);
    assert.deepEqual(await rowsOf(page, "Compared paths"), ["/app/config no drift", "/app/flags drift below", "/app/flags/beta drift",
      "/app/limits drift", "/app/limits/rate no drift where it exists"]);
    await inspect(page, "drift-12");
    await page.getByLabel("Include descendants").click();
    await page.shows("3 paths compared in 12 cells, 1 with drift");
    await page.enter("/zk/*/app/config");
    await page.shows("7 more values");
    assert.equal(await page.view.locator(".badge.degraded").count(), 5);
    await inspect(page, "compare-12");
    await page.enter("/zk/*/typo/*");
    await page.shows("nothing to compare");
  },

  async drift_in_100_cells_is_on_the_first_screen(browser) {
    const nodesOf = (cell) => Object.fromEntries(Array.from({ length: 199 }, (_, number) => [`/app/service-${number}`,
      { pool: cell === "c97" && number === 150 ? 80 : 20, timeout_ms: 250, ...(number % 20 === 0 && { site: cell }) }]));
    const { url, config: file } = await fleet(100, nodesOf);
    const page = await open(browser, `${url}#/zk?view=search`);
    await page.locator("#cells a").nth(99).waitFor();
    // Only for the printed ratio: the first checks of the cells would compete with the command.
    await sleep(3000);
    const start = performance.now();
    const { stderr } = spawnSync("zk", ["--config", file, "diff", "-r", "/zk/*/app", "--ignore", "site"], { encoding: "utf8" });
    const command = performance.now() - start;
    assert.match(stderr, /200 paths compared, 1 with drift/);
    const shown = await page.evaluate(async () => {
      const begun = performance.now();
      location.hash = "/zk/*/app?descendants=true&ignore=site";
      while (!document.querySelector(".summary")?.textContent.includes("in 100 cells")) await new Promise(requestAnimationFrame);
      await new Promise(requestAnimationFrame);
      return performance.now() - begun;
    });
    console.log(`        on the screen after ${shown.toFixed()} ms, zk diff -r after ${command.toFixed()} ms: ${(shown / command).toFixed(2)} times`);
    await page.shows("200 paths compared in 100 cells, 1 with drift");
    assert.deepEqual(await rowsOf(page, "Groups of equal cells"), ["c97 outlier /app/service-150: pool is 80", "99 cells no drift"]);
    const { x, y } = await page.view.getByRole("link", { name: "c97" }).first().boundingBox();
    assert.ok(x < 400 && y < 400, `the outlier is at ${x}, ${y}`);
    await inspect(page, "drift-100");
  },
};
