// The editor, and deletes.
"use strict";
const assert = require("node:assert/strict");
const { execSync } = require("node:child_process");
const { bytes, gateway, inspect, open, put, writableUi, zk } = require("./support.cjs");

const editor = async (browser, path, data) => {
  put(path, data);
  const page = await open(browser, `${(await writableUi()).url}#${path}`);
  await page.press("Edit");
  const [area, dialog] = [page.getByRole("textbox", { name: "Data" }), page.getByRole("dialog")];
  const replace = async (part, text) => area.fill((await area.inputValue()).replace(part, text));
  const save = async () => {
    await page.press("Review changes");
    await page.press("Save");
  };
  return { page, dialog, replace, save };
};

/** Copies the command that the page shows, and runs it. */
const runCopied = async (page) => {
  await page.context().grantPermissions(["clipboard-read", "clipboard-write"]);
  await page.press("Copy");
  await page.getByRole("button", { name: "Copied" }).waitFor();
  execSync(`${await page.evaluate(() => navigator.clipboard.readText())} --yes`, { stdio: "pipe" });
};

module.exports = {
  async the_copied_command_makes_an_edit_in_all_cells(browser) {
    const settings = (site, pool) => `{"site": "${site}", "pools": [${pool}]}`;
    put("/zk/sjc/planned", settings("sjc", 12));
    const { page, dialog, replace } = await editor(browser, "/zk/nyc/planned", settings("nyc", 10));
    await replace("10", "20");
    await page.press("Review changes");
    await page.press("Change several cells");
    await dialog.getByText("replaces a whole array").waitFor();
    await inspect(page, "command");
    assert.equal(zk("cat", "/zk/nyc/planned"), settings("nyc", 10));
    await runCopied(page);
    assert.equal(zk("cat", "/zk/{nyc,sjc}/planned"), settings("nyc", 20) + settings("sjc", 20));
  },

  async zk_ui_shows_the_command_that_undoes_a_write(browser) {
    const path = "/zk/nyc/undone";
    put(path, "old");
    const page = await open(browser, `${(await writableUi()).url}#${path}`);
    await page.press("Edit");
    await page.getByRole("textbox", { name: "Data" }).fill("mine");
    await page.press("Review changes");
    await page.press("Save");
    await page.getByText(`Saved ${path}`).waitFor();
    await page.shows("mine");
    await inspect(page, "undo");
    await runCopied(page);
    await page.shows(/^old$/);
    await page.press("Delete");
    await page.getByText("zk undo restores nodes").waitFor();
    await page.press("Delete 1 node");
    await page.getByText(`Deleted ${path}`).waitFor();
    await runCopied(page);
    assert.equal(zk("cat", path), "old");
  },

  async the_editor_keeps_all_bytes_that_it_did_not_change(browser) {
    const mixed = "\ufeffa=1\r\nb=2\n\0\u2028\rc=3\r\n\nb=2\r\n \tend";
    const binary = Buffer.from([...Array(256).keys(), ...Buffer.from("\\x41 c=3")]);
    for (const data of [Buffer.from(mixed), binary]) {
      const { dialog, replace, save } = await editor(browser, "/zk/nyc/bytes", data);
      await replace("c=3", "c=4\nd=5");
      await save();
      await dialog.waitFor({ state: "detached" });
      const expected = data.toString("latin1").replace("c=3", data === binary ? "c=4\nd=5" : "c=4\r\nd=5");
      assert.equal(bytes(["cat", "/zk/nyc/bytes"]).toString("latin1"), expected);
    }
  },

  async an_emptied_line_does_not_join_the_line_ending_before_it(browser) {
    const { dialog, replace, save } = await editor(browser, "/zk/nyc/bytes", "a\rb\nc\n");
    await replace("b", "");
    await save();
    await dialog.waitFor({ state: "detached" });
    assert.equal(zk("cat", "/zk/nyc/bytes"), "a\r\rc\n");
  },

  async escape_closes_only_an_editor_without_changes(browser) {
    const { page, dialog, replace, save } = await editor(browser, "/zk/nyc/read-only", "old");
    await page.keyboard.press("Escape");
    await dialog.waitFor({ state: "detached" });
    zk("acl", "set", "world:anyone:ra", "/zk/nyc/read-only");
    await page.press("Edit");
    await replace("old", "mine");
    await save();
    await dialog.getByText("permission denied").waitFor();
    for (let count = 0; count < 4; count += 1) await page.keyboard.press("Escape");
    assert.match(await dialog.innerText(), /mine/);
  },

  async the_diff_of_random_texts_is_exact_and_shortest(browser) {
    const page = await open(browser, (await gateway()).url);
    const wrong = await page.evaluate(async () => {
      const { diff } = await import("./diff.js");
      const random = () => Array.from({ length: Math.random() * 12 }, () => "abc"[Math.floor(Math.random() * 3)]);
      const common = (one, other) => one.reduce((above, line) => other.reduce((row, own, at) =>
        [...row, line === own ? above[at] + 1 : Math.max(row[at], above[at + 1])], [0]), Array(other.length + 1).fill(0)).at(-1);
      return Array.from({ length: 5000 }, () => [random(), random()]).find(([before, after]) => {
        const without = (kinds) => diff(before, after).filter(({ kind }) => !kinds.includes(kind)).map(({ text }) => text);
        return `${without("+")}` !== `${before}` || `${without("-")}` !== `${after}` || without("+-").length !== common(before, after);
      });
    });
    assert.equal(wrong, undefined);
  },

  async the_editor_warns_about_json_and_shows_both_sides_of_a_conflict(browser) {
    const path = "/zk/nyc/settings";
    const json = (pool, owner) => `{\n  "pool": ${pool},\n  "owner": "${owner}"\n}\n`;
    const { page, dialog, replace, save } = await editor(browser, path, json(20, "ann"));
    // Real keys, which a handler could swallow.
    for (const key of ["Control+Home", "ArrowDown", "End", "Backspace", "Backspace", "Backspace", "8", "0", "Tab"]) await page.keyboard.press(key);
    assert.equal(await page.locator(":focus").innerText(), "Review changes");
    await dialog.getByText("no longer valid JSON").waitFor();
    await page.keyboard.press("Escape");
    await page.keyboard.press("Escape");
    await inspect(page, "editor");
    await replace("80", "80,");
    await dialog.getByText("no longer valid JSON").waitFor({ state: "detached" });
    put(path, json(20, "bob"));
    await dialog.getByText("changed the data since").waitFor();
    await save();
    await dialog.getByText("Nothing was saved").waitFor();
    assert.match(await dialog.locator(".added").innerText(), /bob/);
    assert.equal(zk("cat", path), json(20, "bob"));
    await inspect(page, "conflict");
    await page.press("Back to my text");
    await replace("ann", "bob");
    await page.press("Review changes");
    assert.deepEqual(await dialog.locator("mark").allTextContents(), ["2", "8"]);
    await page.press("Overwrite the other change");
    await dialog.waitFor({ state: "detached" });
    assert.equal(zk("cat", path), json(80, "bob"));
  },

  async writes_spare_a_node_that_was_created_again(browser) {
    const path = "/zk/nyc/recreated";
    const recreate = (data) => zk("rm", path) + put(path, data);
    const { page, dialog, replace, save } = await editor(browser, path, "first");
    await replace("first", "mine");
    recreate("second");
    await save();
    await dialog.getByText("created it again").waitFor();
    await page.press("Discard");
    await page.shows("second");
    await page.press("Delete");
    await page.getByText("This deletes 1 node").waitFor();
    recreate("third");
    await page.press("Delete 1 node");
    await dialog.getByText("created again").waitFor();
    assert.equal(zk("cat", path), "third");
  },

  async a_delete_shows_its_node_count_and_deletes_no_more(browser) {
    zk("touch", "-p", "/zk/nyc/doomed/a/b", "/zk/nyc/doomed/c");
    const page = await open(browser, `${(await writableUi()).url}#/zk/nyc/doomed`);
    await page.press("New child");
    await page.keyboard.type("made\n");
    await page.locator("h1", { hasText: "made" }).waitFor();
    await page.goBack();
    await page.shows("3 children");
    await page.press("Delete");
    await page.getByText("This deletes 5 nodes.").waitFor();
    await page.getByLabel("Type doomed to confirm").pressSequentially("doomed");
    await page.getByLabel("delete it anyway").check();
    await inspect(page, "delete");
    zk("touch", "/zk/nyc/doomed/late");
    await page.press("Delete 5 nodes");
    await page.getByText("it has more than 5 nodes now").waitFor();
    zk("rm", "/zk/nyc/doomed/late");
    await page.press("Delete 5 nodes");
    await page.locator("h1", { hasText: /nyc$/ }).waitFor();
    assert.throws(() => zk("cat", "/zk/nyc/doomed"));
  },
};
