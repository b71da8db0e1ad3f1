// Runs the browser tests whose names contain one of the arguments, or all. See tools/tests/long.d/web-ui.
"use strict";
const assert = require("node:assert/strict");
const { chromium } = require("playwright-core");
const { cleanups, pageErrors } = require("./support.cjs");

const filters = process.argv.slice(2);
const tests = ["views", "fleets", "writes", "consent", "outages", "speed"].flatMap((file) => Object.entries(require(`./${file}.cjs`)))
  .filter(([name]) => filters.length === 0 || filters.some((filter) => name.includes(filter)));

const main = async () => {
  assert.ok(tests.length > 0, `no test is called ${filters}`);
  const browser = await chromium.launch({
    executablePath: "/usr/bin/chromium",
    args: ["--no-sandbox", "--no-proxy-server", "--host-resolver-rules=MAP zk.example 127.0.0.1"],
  });
  for (const [name, test] of tests) {
    try {
      await test(browser);
      assert.deepEqual(pageErrors, []);
      console.log(`ok      ${name}`);
    } catch (error) {
      console.error(`FAILED  ${name}`, error, pageErrors);
      await browser.contexts().at(-1)?.pages()[0]?.screenshot({ path: `target/web-ui/failed-${name}.png` });
      process.exitCode = 1;
    }
    await Promise.all(browser.contexts().map((context) => context.close()));
    for (const cleanup of cleanups.splice(0).reverse()) await cleanup();
    pageErrors.length = 0;
  }
  await browser.close();
  console.log("screenshots are in target/web-ui");
};

main().then(() => process.exit(), (error) => {
  console.error(error);
  process.exit(1);
});
