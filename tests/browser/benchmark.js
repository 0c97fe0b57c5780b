// Measures the dashboard and the CLI's lists on the cluster of `cargo load dashboard`. The argument is the URL of the
// leader's metrics. Chromium is already running, and each round has a new `shoal ui` and an empty cache.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { Dashboard, Tab } from "./dashboard.js";
import { callsBetween, execute, launchChromium, requiredVariable, TIMEOUT_MS } from "./tools.js";

const ROUNDS = 5;
const IDLE_S = 60;
/** The commands that print the overview's data. */
const LISTS = ["cluster status", "node ls", "stack ls", "service ls", "ps"];
/** The name and path of each further page but a task's, and a selector for its main content. */
const PAGES = [
  ["services", "/services", "#services table"],
  ["stack", "/stacks/shop", "#services table"],
  ["node", "/nodes/node-0", "#tasks table"],
  ["resources", "/resources", "#networks table"],
  ["audit", "/audit", "#audit table"],
  ["service", "/services/service-0", "#tasks table"],
];

/** @type {Map<string, number[]>} */
const samples = new Map();

/**
 * @param {string} metric
 * @param {number} value
 */
function record(metric, value) {
  samples.set(metric, [...(samples.get(metric) ?? []), value]);
}

/**
 * @param {string} metric
 * @param {() => Promise<unknown>} work
 */
async function time(metric, work) {
  const began = performance.now();
  await work();
  record(`${metric}, ms`, performance.now() - began);
}

/** @param {string} line */
function shoal(line) {
  return execute(requiredVariable("SHOAL_PROGRAM"), line.split(" "));
}

/**
 * Waits until an element's text matches and is painted. Playwright's own waits poll up to 500 ms apart.
 * @param {Tab} tab
 * @param {string} selector
 * @param {RegExp} pattern
 */
function painted(tab, selector, pattern) {
  return tab.page.evaluate(
    async ({ selector, pattern, timeoutMs }) => {
      const deadline = performance.now() + timeoutMs;
      do {
        if (performance.now() > deadline) throw new Error(`${selector} does not match ${pattern}`);
        await new Promise(requestAnimationFrame);
      } while (!pattern.test(document.querySelector(selector)?.textContent ?? ""));
      await new Promise((resolve) => setTimeout(resolve));
    },
    { selector, pattern, timeoutMs: TIMEOUT_MS },
  );
}

/** @param {Tab} tab */
async function measureStart(tab) {
  const began = performance.now();
  const dashboard = new Dashboard();
  const link = await dashboard.firstLink;
  await time("navigation to overview", async () => {
    await tab.page.goto(link, { waitUntil: "commit" });
    await painted(tab, "#nodes", /\d+ running/);
  });
  record("command start to overview, ms", performance.now() - began);
  return dashboard;
}

/**
 * Loads each page by its address.
 * @param {Tab} tab
 */
async function measurePages(tab) {
  const open = (/** @type {string[]} */ [name, path, content]) =>
    time(`navigation to ${name}`, async () => {
      await tab.page.goto(new URL(path, tab.page.url()).href, { waitUntil: "commit" });
      await painted(tab, content, /\S/);
    });
  for (const page of PAGES) await open(page);
  // The last page was a service's.
  const task = await tab.page.locator('#tasks a[href^="/tasks/"]').first().getAttribute("href");
  assert(task, "the service's page has no link to a task");
  await open(["task", task, "#health"]);
}

/**
 * The time includes the command that makes the change.
 * @param {Tab} tab
 */
async function measureUpdate(tab) {
  const tile = '#nodes .node:has(a[href="/nodes/node-0"])';
  await time("`node update` start to overview", () =>
    Promise.all([shoal("node update --availability pause node-0"), painted(tab, tile, /pause/)]),
  );
  await time("CLI: node update", () => shoal("node update --availability active node-0"));
}

/**
 * @param {Tab} tab
 * @param {Dashboard} dashboard
 */
async function measureIdle(tab, dashboard) {
  const proc = (/** @type {string} */ file) => readFileSync(`/proc/${dashboard.process.pid}/${file}`, "utf8");
  // Fields 14 and 15 are utime and stime, in hundredths of a second.
  const ticks = () =>
    proc("stat")
      .split(" ")
      .slice(13, 15)
      .reduce((sum, field) => sum + Number(field), 0);
  const scrape = async () => (await fetch(process.argv[2])).text();
  // Let the reads for the last update finish.
  await sleep(5_000);
  const [metricsBefore, ticksBefore] = [await scrape(), ticks()];
  await sleep(IDLE_S * 1_000);
  record("idle `shoal ui`, % of a core", (ticks() - ticksBefore) / IDLE_S);
  console.log(
    `the leader's calls in ${IDLE_S} idle seconds, with the agents':`,
    callsBetween(metricsBefore, await scrape()),
  );
  record("`shoal ui` peak memory, MiB", Number(proc("status").match(/VmHWM:\s*(\d+)/)?.[1]) / 1024);
  const devtools = await tab.page.context().newCDPSession(tab.page);
  record("the tab's JavaScript heap, MiB", (await devtools.send("Runtime.getHeapUsage")).usedSize / 2 ** 20);
  record("the tab's elements", await tab.page.locator("*").count());
}

const browser = await launchChromium();
for (let round = 1; round <= ROUNDS; round++) {
  await time("CLI: all lists", async () => {
    for (const list of LISTS) await time(`CLI: ${list}`, () => shoal(list));
  });
  const tab = await Tab.open(browser);
  const dashboard = await measureStart(tab);
  await measureUpdate(tab);
  if (round === ROUNDS) await measureIdle(tab, dashboard);
  await measurePages(tab);
  assert.deepEqual(tab.errors, []);
  await tab.page.context().close();
  dashboard.process.kill();
  // The agents may still be measuring their tasks for this dashboard.
  await sleep(3_000);
}
await browser.close();

console.log(`${"".padEnd(40)}  median  range`);
for (const [metric, values] of samples) {
  const sorted = values.sort((a, b) => a - b).map((value) => value.toFixed(1));
  console.log(`${metric.padEnd(40)}${sorted[sorted.length >> 1].padStart(8)}  ${sorted[0]}-${sorted.at(-1)}`);
}
