// The web UI never saves, reverts or discards what its user has not seen. The cells are real ensembles.
"use strict";
const assert = require("node:assert/strict");
const { writeFileSync } = require("node:fs");
const { background, freeze, inspect, open, put, run, writableUi, zk } = require("./support.cjs");

const settings = (changes) => `${JSON.stringify({ ...Object.fromEntries(Array.from({ length: 38 }, (_, index) => [`key${index}`, index])), ...changes }, null, 2)}\n`;

/** Opens the editor on a node of 40 lines, and replaces its data by `text`. */
const editing = async (browser, path, text, options) => {
  put(path, settings());
  const page = await open(browser, `${(await writableUi()).url}#${path}`, options);
  await page.press("Edit");
  await page.getByRole("textbox", { name: "Data" }).fill(text);
  return { page, dialog: page.getByRole("dialog") };
};

const buttonOf = (page, name) => page.getByRole("dialog").getByRole("button", { name, exact: true });

/** Clicks twice at the place of a button, as two single clicks. */
const clickTwice = async (page, name) => {
  const { x, y, width, height } = await buttonOf(page, name).boundingBox();
  for (let count = 0; count < 2; count += 1) await page.mouse.click(x + width / 2, y + height / 2);
};

module.exports = {
  async consent_after_a_conflict_the_button_says_that_it_overwrites(browser) {
    const path = "/zk/global/contested";
    const { page, dialog } = await editing(browser, path, settings({ key1: "mine" }));
    zk("patch", path, '/key32:="theirs"');
    await page.press("Review changes");
    await page.press("Save");
    await dialog.getByText("Nothing was saved").waitFor();
    await page.press("Back to my text");
    await page.press("Review changes");
    assert.equal(await buttonOf(page, "Save").count(), 0);
    await dialog.getByText("2 changes").waitFor();
    const isInView = (line) => line.getBoundingClientRect().bottom <= line.parentNode.getBoundingClientRect().bottom;
    assert.ok(await dialog.locator(".removed", { hasText: "theirs" }).evaluate(isInView));
    await inspect(page, "overwrite");
    assert.match(zk("cat", path), /theirs/);
    await page.press("Overwrite the other change");
    await dialog.waitFor({ state: "detached" });
    assert.equal(zk("cat", path), settings({ key1: "mine" }));
  },

  async consent_a_second_click_neither_saves_nor_discards(browser) {
    for (const viewport of [{ width: 1360, height: 800 }, { width: 390, height: 800 }]) {
      for (const text of [settings({ key1: "mine" }), `${settings()}mine`]) {
        const { page, dialog } = await editing(browser, "/zk/nyc/clicked", text, { viewport });
        const place = await buttonOf(page, "Discard").boundingBox();
        await clickTwice(page, "Review changes");
        assert.ok(await buttonOf(page, "Back").isEnabled());
        assert.deepEqual(await buttonOf(page, "Discard").boundingBox(), place);
        await clickTwice(page, "Back");
        assert.equal(await dialog.getByRole("textbox").inputValue(), text);
        assert.equal(zk("cat", "/zk/nyc/clicked"), settings());
        await page.close();
      }
    }
  },

  async consent_no_button_acts_during_a_save(browser) {
    const path = "/zk/sjc/slow";
    const { page, dialog } = await editing(browser, path, settings({ key1: "mine" }));
    await page.press("Review changes");
    let thaw = freeze("sjc");
    await page.press("Save");
    assert.deepEqual(await dialog.locator("button:enabled").allTextContents(), []);
    thaw();
    await dialog.waitFor({ state: "detached" });
    assert.match(zk("cat", path), /mine/);

    await page.press("New child");
    await dialog.getByLabel("Name").fill("child");
    thaw = freeze("sjc");
    await page.press("Create");
    assert.equal(await dialog.getByLabel("Data").isEditable(), false);
    thaw();
    await dialog.waitFor({ state: "detached" });
  },

  async consent_a_review_hides_no_change(browser) {
    const line = (changes) => JSON.stringify({ ...Object.fromEntries(Array.from({ length: 400 }, (_, index) => [`key${index}`, index])), ...changes });
    const lines = (word) => Array.from({ length: 1200 }, (_, index) => `${word} ${index}`).join("\n");
    for (const [name, before, after, change] of [
      ["wide", line(), line({ key1: "a", key200: "middle", key399: "c" }), "middle"],
      ["long", lines("old"), lines("new"), "new 1199"],
    ]) {
      put(`/zk/nyc/${name}`, before);
      const page = await open(browser, `${(await writableUi()).url}#/zk/nyc/${name}`);
      await page.press("Edit");
      await page.getByRole("textbox", { name: "Data" }).fill(after);
      await page.press("Review changes");
      assert.ok((await page.getByRole("dialog").locator("pre").textContent()).includes(change), name);
      await page.close();
    }
  },

  async consent_a_save_whose_reply_was_lost_is_not_another_change(browser) {
    const path = "/zk/nyc/unanswered";
    const { page, dialog } = await editing(browser, path, settings({ key1: "mine" }));
    await page.press("Review changes");
    await page.route(/czxid=/, (route) => route.fetch().then(() => route.fulfill({ status: 504 })), { times: 1 });
    await page.press("Save");
    await dialog.getByText(/may still be applied|has your text/).waitFor();
    await page.press("Save");
    await dialog.getByRole("button", { name: "Back to my text" }).waitFor();
    assert.match(await dialog.innerText(), /has your text/);
    assert.doesNotMatch(await dialog.innerText(), /another client/i);
  },

  async consent_a_delete_stops_for_an_owner_that_came_after_its_plan(browser) {
    zk("touch", "-p", "/zk/nyc/jobs/late/old");
    const page = await open(browser, `${(await writableUi()).url}#/zk/nyc/jobs/late`);
    await page.row("old").waitFor();
    await page.press("Delete");
    await page.getByText("This deletes 2 nodes").waitFor();
    zk("rm", "/zk/nyc/jobs/late/old");
    background("zk", "create", "-e", "/zk/nyc/jobs/late/held");
    zk("wait", "--timeout", "60s", "/zk/nyc/jobs/late/held");
    await page.getByLabel("Type late to confirm").fill("late");
    await page.press("Delete 2 nodes");
    await page.getByRole("dialog").getByText("new warnings").waitFor();
    zk("stat", "/zk/nyc/jobs/late/held");
  },

  async consent_a_delete_warns_of_running_owners(browser) {
    zk("touch", "-p", "/zk/nyc/jobs/held/lock");
    background("zk", "lock", "/zk/nyc/jobs/held/lock", "--", "sleep", "120");
    const page = await open(browser, `${(await writableUi()).url}#/zk/nyc/jobs/held/lock`);
    await page.shows("1 child");
    await page.enter("/zk/nyc/jobs/held");
    await page.row("lock").waitFor();
    let showPlan;
    const measured = new Promise((resolve) => (showPlan = resolve));
    await page.route(/dry_run/, (route) => measured.then(() => route.continue()));
    await page.press("Delete");
    const place = await buttonOf(page, "Cancel").boundingBox();
    showPlan();
    await page.getByText("This deletes 3 nodes").waitFor();
    assert.match(await page.getByRole("dialog").innerText(), /jobs\/held\/lock\/.*still running/);
    assert.deepEqual(await buttonOf(page, "Cancel").boundingBox(), place);
    await inspect(page, "owners");
    await page.getByLabel("Type held to confirm").fill("held");
    await page.press("Delete 3 nodes");
    await page.locator("#undo").getByText("still running").waitFor();
  },

  async consent_the_undo_of_a_private_node_asks_for_credentials_and_is_forgotten(browser) {
    const path = "/zk/nyc/confidential";
    writeFileSync(`${run}/ann`, "ann:pw", { mode: 0o600 });
    zk("--auth", `digest:${run}/ann`, "create", "--acl", "auth::cdrwa", path, "old");
    const page = await open(browser, `${(await writableUi()).url}#${path}`);
    await page.press("Authenticate");
    await page.getByLabel("User").fill("ann");
    await page.getByLabel("Password").pressSequentially("pw\n");
    await page.press("Edit");
    await page.getByRole("textbox", { name: "Data" }).fill("new");
    await page.press("Review changes");
    await page.press("Save");
    const banner = page.locator("#undo");
    await banner.getByText("Saved").waitFor();
    assert.match(await banner.innerText(), /--auth digest:FILE/);
    zk(...(await banner.locator("code").first().innerText()).split(" ").slice(1), "--yes", "--auth", `digest:${run}/ann`);
    await page.shows(/^old$/);
    await page.press("Forget ann");
    assert.equal(await banner.innerText(), "");
  },
};
