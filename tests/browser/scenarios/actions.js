// Each action: its plan, its command, its effect on the cluster and its audit record.

/** @import { Workstation } from "../workstation.js" */
/** @import { Tab } from "../dashboard.js" */
import assert from "node:assert/strict";
import { createCanaryService, createService, deploy, shoal, startCanary } from "../cluster.js";
import { eventually } from "../tools.js";

const RUNNING_TASKS = '#tasks tbody tr:has(.badge:has-text("running"))';

/** @param {Workstation} workstation */
export async function stackShowsADiffAndRollsBack(workstation) {
  await deploy("shop", { variables: "QUEUE=refunds" });
  const { tab, operator } = await workstation.signIn("admin");
  await tab.page.locator("#stacks").getByRole("link", { name: "shop" }).click();
  await tab.sees("#services", "shop_worker");
  await tab.sees("#routes", "shop.example.com");
  await tab.sees("#schedules", "shop_report");
  await tab.sees("#diff del", "<hidden");
  assert.doesNotMatch(await tab.page.content(), /refunds/);
  await tab.page.click("#values a");
  await tab.sees("#diff del", "orders");
  await tab.sees("#diff ins", "refunds");

  await tab.page.locator("select[name=from]").selectOption("2");
  await tab.page.locator("select[name=to]").selectOption("1");
  await tab.button("Compare").click();
  await tab.sees("#values", "Show");
  await tab.page.click("#values a");
  await tab.sees("#diff del", "refunds");
  assert.match(tab.page.url(), /\/stacks\/shop\?from=2&to=1/);

  await tab.plan("Roll back to revision 1", "stack rollback --to 1 shop");
  await tab.sees("#dialog ins", "<hidden");
  await tab.confirm();
  await tab.sees("#revisions", operator);
  await eventually(async () => assert.match(await shoal("exec shop_worker env"), /QUEUE=orders/));
  await assertChanges(operator, ["stack rollback shop"]);
}

/** @param {Workstation} workstation */
export async function actionsShowTheirCommandAndAreAudited(workstation) {
  const { tab, operator } = await workstation.signIn("admin");
  await tab.visit("/services/shop_worker");
  await tab.plan("Restart", "service restart shop_worker");
  await tab.button("Cancel").click();
  await assertChanges(operator, []);

  const oldTask = await tab.page.locator(RUNNING_TASKS).getAttribute("data-key");
  await tab.plan("Restart", "service restart shop_worker");
  await tab.confirm();
  await tab.sees(`${RUNNING_TASKS}:not([data-key="${oldTask}"])`);

  await tab.page.getByRole("spinbutton", { name: "Replicas" }).fill("2");
  await tab.plan("Scale", "service scale shop_worker=2");
  await tab.confirm();
  await tab.sees(".facts", "2/2");

  const completedRuns = async () =>
    (await shoal("job history --format '{{.State}}' shop_report")).match(/complete/g)?.length ?? 0;
  await tab.visit("/services/shop_report");
  await tab.plan("Run now", "job run shop_report");
  const runsBefore = await completedRuns();
  await tab.confirm();
  await eventually(async () => assert.equal(await completedRuns(), runsBefore + 1));

  await tab.visit("/nodes/h2");
  await tab.sees("#failure", "shop_web");
  await tab.plan("Drain", "node update --availability drain h2");
  await tab.sees("#dialog tr", /shop_web.*h1/s);
  await tab.confirm();
  await tab.seesCount(RUNNING_TASKS, 0);
  await tab.plan("Activate", "node update --availability active h2");
  await tab.confirm();
  await tab.button("Drain").waitFor();

  await assertChanges(operator, [
    "service update shop_worker",
    "service scale shop_worker=2",
    "job run shop_report",
    "node update --availability drain h2",
    "node update --availability active h2",
  ]);
  await tab.visit(`/audit?operator=${operator}`);
  await tab.page.locator("main input[name=action]").fill("scale");
  await tab.button("Filter").click();
  await tab.seesCount("#audit tbody tr", 1);
  await tab.sees("#audit", "service scale shop_worker=2");
}

/** @param {Workstation} workstation */
export async function keyboardReachesAndRunsAnAction(workstation) {
  await createService("mailer", "--replicas 0 shoal/idle:1");
  const { tab } = await workstation.signIn("admin");
  const { keyboard } = tab.page;
  for (const link of ['nav a[href="/services"]', '#services a[href="/services/mailer"]']) {
    await tabTo(tab, link);
    await keyboard.press("Enter");
  }
  await tabTo(tab, "main input[name=replicas]");
  await keyboard.type("1");

  // An update of the page keeps the focus and the typed number.
  await shoal("service update --detach --no-resolve-image --image shoal/traffic:1 mailer");
  await tab.sees(".facts", "shoal/traffic:1");
  await keyboard.press("Enter");
  await tab.sees("#dialog pre.command", "service scale mailer=1");
  await keyboard.press("Escape");
  await tab.sees("main input[name=replicas]:focus");

  await keyboard.press("Enter");
  for (const label of ["Confirm", "Close"]) {
    await tabTo(tab, `#dialog button:text-is("${label}")`);
    await keyboard.press("Enter");
  }
  await tab.sees(".facts", "1/1");
  await tabTo(tab, "#theme");
  await keyboard.press("Space");
  await tab.sees("html[data-theme=dark]");
  await shoal("service rm mailer");
}

/** @param {Workstation} workstation */
export async function canaryIsPromotedAndAnotherAborted(workstation) {
  await createCanaryService("checkout");
  const { tab, operator } = await workstation.signIn("admin");
  await tab.visit("/services/checkout");
  for (const { version, button } of [
    { version: 2, button: "Promote" },
    { version: 1, button: "Abort" },
  ]) {
    await startCanary("checkout", version);
    await tab.sees("#rollout", "waiting for promotion");
    await tab.sees("#rollout dl > div", new RegExp(`New version\\s*20%.*traffic:${version}`, "s"));
    await tab.sees("#rollout dl > div", /Old version\s*80%/);
    await tab.plan(button, `service ${button.toLowerCase()} checkout`);
    await tab.confirm();
    await tab.seesCount("#rollout dl", 0);
    await tab.seesCount(RUNNING_TASKS, 1);
    assert.match(await shoal("exec checkout env"), /VERSION=2/);
  }
  await assertChanges(operator, ["service promote checkout", "service abort checkout"]);
  await shoal("service rm checkout");
}

/**
 * Checks all of an operator's audit records, apart from log reads.
 * @param {string} operator
 * @param {string[]} expected
 */
async function assertChanges(operator, expected) {
  const records = await shoal(`audit --operator ${operator} --format '{{.Result}} {{.Action}}'`);
  const changes = records.split("\n").filter((record) => record && !record.includes("service logs"));
  assert.deepEqual(
    changes,
    expected.map((action) => `ok ${action}`),
  );
}

/**
 * Presses Tab until an element has the focus, and checks that the focus is visible.
 * @param {Tab} tab
 * @param {string} selector
 */
async function tabTo(tab, selector) {
  await tab.sees(selector);
  const focused = tab.page.locator(`${selector}:focus`);
  for (let presses = 0; (await focused.count()) === 0; presses++) {
    assert(presses < 100, `the Tab key does not reach ${selector}`);
    await tab.page.keyboard.press("Tab");
  }
  const outline = await focused.evaluate((element) => getComputedStyle(element).outlineStyle);
  assert.notEqual(outline, "none", `${selector} has no focus ring`);
}
