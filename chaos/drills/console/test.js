// A tour through the console in Chromium, and a check of every page's accessibility.

import assert from "node:assert/strict";

import axe from "axe-core";

import { PAGES, fill } from "./sample.js";
import { Stage, TIMEOUT_MS } from "./stage.js";

const MARKUP = '<img src=x onerror="document.title=1"><script>document.title=1</script>';

/** Opens the dialog of an action, and returns it. */
async function openDialog(page, button) {
  await page.getByRole("link", { name: button, exact: true }).first().click();
  const dialog = page.getByRole("dialog");
  await dialog.waitFor();
  return dialog;
}

/** Submits a form, and waits for the page that says that its command was done. */
async function submit(page, form, button) {
  const before = page.url();
  await form.getByRole("button", { name: button, exact: true }).click();
  await page.waitForURL((url) => url.href !== before);
  assert.match(await page.locator("#result").innerText(), /^Done/);
}

async function checkAccessibility(page, name) {
  // The console's policy forbids script elements, but not what the browser's debugger evaluates.
  await page.evaluate(axe.source);
  const { violations } = await page.evaluate(() => globalThis.axe.run({ resultTypes: ["violations"] }));
  const serious = violations.filter(({ impact }) => ["serious", "critical"].includes(impact));
  assert.deepEqual(serious.map(({ id, nodes }) => `${name}: ${id}: ${nodes[0].html} ${nodes[0].failureSummary}`), []);
}

const steps = {
  async "creates a room by keyboard"(stage, page) {
    await page.goto(`${stage.root}rooms`);
    await page.getByRole("link", { name: "Create room" }).focus();
    await page.keyboard.press("Enter");
    const dialog = page.getByRole("dialog");
    await dialog.waitFor();
    await page.keyboard.type("team.plans");
    await dialog.getByText("unibusctl room create team.plans").waitFor();
    await checkAccessibility(page, "the dialog");
    await page.keyboard.press("Enter");
    await page.getByRole("heading", { name: "team.plans" }).waitFor();
    assert.match(await stage.sh("u room info team.plans --json"), /"encrypt":true/);
  },

  async "invites a user"(stage, page) {
    await page.goto(`${stage.root}invitations`);
    const dialog = await openDialog(page, "Invite user");
    await dialog.getByLabel("Name").fill("bob");
    await dialog.getByLabel("Rooms", { exact: true }).fill("team.plans");
    await submit(page, dialog, "Invite user");
    const token = await page.locator("#result pre").innerText();
    await stage.sh(`echo '${token}' | u join; u profile use dev`);
  },

  async "exchanges encrypted messages"(stage, page) {
    await page.goto(`${stage.root}rooms/team.plans/conversation`);
    await page.getByText("Live", { exact: true }).waitFor();
    await page.getByLabel("Your message").fill("the door code is 4711");
    await page.keyboard.press("Enter");
    await page.getByRole("log").getByText("the door code is 4711").waitFor();
    const received = await stage.sh("u --profile bob sub team.plans --last 1 --until-end --raw");
    assert.equal(received.trim(), "the door code is 4711");

    await stage.sh(`u --profile bob pub team.plans '${MARKUP}'`);
    await page.getByRole("log").getByText(MARKUP).waitFor();
    assert.equal(await page.locator("main img, main script").count(), 0);

    // Typing goes on while earlier messages are under way.
    await page.keyboard.type("one\ntwo\ntwo\nthree\n");
    await page.getByRole("log").getByText("three").waitFor();
    assert.equal(await stage.sh("u sub team.plans --last 4 --until-end --lines"), "one\ntwo\ntwo\nthree\n");
    await page.locator("#composer .busy").waitFor({ state: "detached" });

    await page.goto(`${stage.root}rooms/team.plans/messages?q=DOOR`);
    await page.getByText("Found 1 message.").waitFor();
  },

  async "keeps a draft when it becomes a reply, and replies only once"(stage, page) {
    await page.goto(`${stage.root}rooms/team.plans/conversation`);
    await page.getByText("Live", { exact: true }).waitFor();
    await page.getByLabel("Your message").fill("a draft");
    await page.getByRole("link", { name: "Reply" }).first().click();
    await page.getByText("Replying to").waitFor();
    await page.keyboard.type("\nno reply\n");
    await page.getByRole("log").getByText("no reply").waitFor();
    const entries = page.getByRole("log").getByRole("listitem");
    assert.deepEqual(await entries.filter({ hasText: "replies to" }).locator(".bubble").allInnerTexts(), ["a draft"]);
    await page.locator("#composer .busy").waitFor({ state: "detached" });
  },

  async "shows its own message in an ephemeral room"(stage, page) {
    await stage.sh("u room create team.live --ephemeral");
    await page.goto(`${stage.root}rooms/team.live/messages`);
    await page.getByText("Live", { exact: true }).waitFor();
    const dialog = await openDialog(page, "Publish");
    await dialog.getByRole("textbox", { name: "Message" }).fill("passing by");
    await dialog.getByRole("button", { name: "Publish" }).click();
    await page.getByRole("cell", { name: "passing by" }).waitFor();
    await dialog.waitFor({ state: "detached" });
  },

  async "retries a dead letter"(stage, page) {
    await page.goto(`${stage.root}rooms/shop.orders/consumers/invoices`);
    assert.match(await page.getByRole("row", { name: "XTS" }).innerText(), /exit 1/);
    await submit(page, await openDialog(page, "Retry"), "Retry dead letter");
    assert.match(await stage.sh("u consume shop.orders invoices --count 1 --raw"), /"currency":"XTS"/);
  },

  async "edits a key"(stage, page) {
    await page.goto(`${stage.root}rooms/shop.config/keys`);
    await page.getByRole("link", { name: "DB_HOST" }).click();
    await page.getByRole("textbox", { name: "Value" }).fill("\ndb3.internal\n");
    await submit(page, page, "Save value");
    assert.equal(await stage.sh("u kv get shop.config DB_HOST"), "\ndb3.internal\n");
    assert.equal(await page.getByRole("textbox", { name: "Value" }).inputValue(), "\ndb3.internal\n");
  },

  async "publishes once without JavaScript, whatever the number of clicks"(stage, page) {
    const storageState = await page.context().storageState();
    const context = await stage.browser.newContext({ storageState, javaScriptEnabled: false });
    context.setDefaultTimeout(TIMEOUT_MS);
    const plain = await context.newPage();
    await plain.goto(`${stage.root}rooms/ops.alerts/messages`);
    await plain.getByRole("link", { name: "Publish" }).click();
    await plain.getByRole("textbox", { name: "Message" }).fill("disk full");
    await plain.getByRole("button", { name: "Publish" }).dblclick();
    await plain.getByRole("cell", { name: "disk full" }).waitFor();
    await context.close();
    const bodies = await stage.sh("u sub ops.alerts --from earliest --until-end --raw");
    assert.equal(bodies.match(/disk full/g).length, 1);
  },

  async "drains a node and undrains it"(stage, page) {
    await page.goto(`${stage.root}nodes`);
    await submit(page, await openDialog(page, "Drain"), "Drain node");
    const drained = page.getByRole("heading", { name: /^n1 .* drained$/ });
    await drained.waitFor();
    await submit(page, await openDialog(page, "Undrain"), "Undrain node");
    await drained.waitFor({ state: "detached" });
    assert.equal(await stage.sh("u node list | cut -f 1,3"), "n1\tvoter\nn2\tvoter\nn3\tvoter\n");
  },

  async "watches a node die and return, and misses no message"(stage, page) {
    // Jobs without a worker need attention after a minute, and the cluster would not be called healthy.
    await stage.sh("u consume shop.orders shipping --until-empty");
    await stage.sh("u room create ops.counter");
    const tail = await page.context().newPage();
    await tail.goto(`${stage.root}rooms/ops.counter/messages`);
    await tail.getByText("Live", { exact: true }).waitFor();
    await page.goto(`${stage.root}overview`);
    await page.getByText("Healthy").waitFor();

    // Each node fails in turn, so one of them is the node that the console uses. The node hangs before it dies.
    const expected = [];
    for (const node of ["n1", "n2", "n3"]) {
      process.kill(stage.pid(node), "SIGSTOP");
      try {
        await page.locator("#problems").getByText(new RegExp(`Node ${node} at .* does not answer`)).waitFor();
        await page.locator(".map .node.bad").getByText(node).waitFor();
      } finally {
        await stage.control(`kill ${node}`);
      }
      await stage.sh(`u pub ops.counter 'without ${node}' --timeout 2m`);
      expected.unshift(`without ${node}`);
      await stage.control(`start ${node}`);
      await page.getByText("Healthy").waitFor();
    }
    await tail.getByRole("cell", { name: "without n3" }).waitFor();
    assert.deepEqual(await tail.locator("tbody .body").allInnerTexts(), expected);
    await tail.close();
  },

  async "has accessible pages that fit 360 pixels, light and dark"(stage, page) {
    await stage.sh("u pub shop.orders 'a dead letter'");
    await stage.sh("u consume shop.orders invoices --count 1 -- false || true");
    for (const path of PAGES) {
      assert.equal((await page.goto(stage.root + path)).status(), 200, path);
      for (const [colorScheme, width] of [["light", 1360], ["dark", 360]]) {
        await page.emulateMedia({ colorScheme });
        await page.setViewportSize({ width, height: 850 });
        await checkAccessibility(page, `${path}, ${colorScheme}`);
        assert.ok(await page.evaluate(() => document.documentElement.scrollWidth <= innerWidth), `${path} is too wide`);
      }
    }
  },
};

await Stage.with(async (stage) => {
  await fill(stage);
  const page = await stage.signIn();
  for (const [name, step] of Object.entries(steps)) {
    const begun = Date.now();
    await step(stage, page).catch(async (error) => {
      const newest = stage.browser.contexts().flatMap((context) => context.pages()).at(-1) ?? page;
      console.error(`FAILED: ${name}; the page says:\n${await newest.locator("body").innerText()}`);
      throw error;
    });
    assert.deepEqual(stage.errors, [], `the browser has logged errors while it ${name}`);
    console.log(`ok: ${name} (${Math.round((Date.now() - begun) / 1000)} s)`);
  }
});
