// The data on a tab's stream: plots and logs.

/** @import { Workstation } from "../workstation.js" */
import assert from "node:assert/strict";
import { bed, createService, requestShop, shoal } from "../cluster.js";
import { callsBetween, eventually } from "../tools.js";

const HTML = "<b class=markup>bold</b><script class=markup>console.error(1)</script>";

/** @param {Workstation} workstation */
export async function plotsFillOverOneStreamWithoutListCalls(workstation) {
  const { tab } = await workstation.signIn("admin");
  const { page } = tab;
  /** @type {string[]} */
  const requests = [];
  let open = 0;
  page.on("request", (request) => {
    if (!request.url().includes("/api/")) return;
    requests.push(new URL(request.url()).searchParams.get("page") ?? request.url());
    open++;
    const close = (/** @type {typeof request} */ ended) => ended === request && open--;
    page.on("requestfinished", close).on("requestfailed", close);
  });
  await page.locator('nav a[href="/services"]').click();
  await page.locator('#services a[href="/services/shop_web"]').click();

  await tab.sees("#usage", "Since the dashboard started");
  await eventually(async () => {
    await requestShop();
    const values = await page.locator(".plot-value").allInnerTexts();
    assert.equal(
      values.filter((value) => Number.parseFloat(value) > 0).length,
      3,
      `the plots show ${values}`,
    );
  });
  await tab.seesCount(".plot path.line", 3);

  // A late write, such as the operator's last use, makes the page read again. One quiet period is enough.
  const scrape = () => bed("exec", "1", "curl -sSf http://127.0.0.1:4601/metrics");
  await eventually(async () => {
    const before = await scrape();
    const calls = await eventually(async () => {
      const calls = callsBetween(before, await scrape());
      assert(calls.MeasureTasks >= 2, "the dashboard takes no samples");
      return calls;
    });
    assert.deepEqual(
      Object.keys(calls).filter((method) => /^(List|Watch)/.test(method)),
      [],
    );
  });
  assert.deepEqual(requests, ["/services", "/services/shop_web"]);
  assert.equal(open, 1);
}

/** @param {Workstation} workstation */
export async function logsAndLabelsStayTextAndLogsAreSearchable(workstation) {
  const script = `echo refund; seq 150; echo "${HTML}"; echo payment declined >&2; exec idle`;
  await createService("talker", `--replicas 2 shoal/idle:1 sh -c '${script}'`);
  const { tab } = await workstation.signIn("admin");
  await tab.visit("/services/talker");
  await tab.seesCount(".log-line", 200);
  await tab.sees(".log-line .text", HTML);
  await tab.seesCount(".markup", 0);
  assert.equal(new Set(await tab.page.locator(".log-line .task").allInnerTexts()).size, 2);

  // The search reaches a line from before the tail that the page starts with.
  await tab.page.locator("#log-search").fill("Refund");
  await tab.seesCount('.log-line:has-text("refund")', 2);
  await tab.sees("#log-note", "The search covers");
  await tab.page.locator("#log-search").fill("declined");
  await tab.seesCount(".log-line.stderr", 2);
  await tab.seesCount(".log-line", 2);
  // The search also applies to the lines of a task that starts later.
  await shoal("service scale --detach talker=3");
  await tab.seesCount(".log-line", 3);
  await tab.page.locator("#log-search").clear();
  await tab.seesCount(".log-line", 300);

  await shoal(`node update --label-add 'note=${HTML}' h2`);
  for (const path of ["/nodes/h2", `/services/${encodeURIComponent(HTML)}`]) {
    await tab.visit(path);
    await tab.sees("main", HTML);
    await tab.seesCount(".markup", 0);
  }
  await shoal("node update --label-rm note h2");
  await shoal("service rm talker");
}
