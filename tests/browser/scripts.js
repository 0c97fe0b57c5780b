// Tests the dashboard's scripts against a mock of `shoal ui`, with sequences that a cluster rarely produces.
//
//   NODE_PATH=$(tests/browser/install) node tests/browser/scripts.js

import assert from "node:assert/strict";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { createServer } from "node:http";
import { extname } from "node:path";
import { eventually, launchChromium } from "./tools.js";

/** @type {Record<string, string>} */
const TYPES = { ".html": "text/html", ".js": "text/javascript", ".css": "text/css", ".svg": "image/svg+xml" };
const TITLE = '<h2 id="dialog-title">Drain</h2>';
const LOGS = '<section id="logs" data-keep><input id="log-search"><p id="log-note"></p><div id="log-lines">';

/** @type {Set<import("node:http").ServerResponse>} */
const streams = new Set();
let runs = 0;

const server = createServer(({ url = "", headers }, response) => {
  if (!url.startsWith("/api/")) {
    const file = url.startsWith("/assets/") ? url : "/assets/index.html";
    response.setHeader("content-type", TYPES[extname(file)]);
    response.end(readFileSync(new URL(`../../ctl/ui/src${file}`, import.meta.url)));
  } else if (url === "/api/session") {
    response.end("key");
  } else if (headers.authorization !== "Bearer key") {
    response.writeHead(401).end();
  } else if (url === "/api/plan") {
    response.end(`${TITLE}<form data-post="/api/run"><button>Confirm</button></form>`);
  } else if (url === "/api/run") {
    runs++;
    response.writeHead(403).end("<b>denied</b>: see `why`");
  } else {
    streams.add(response);
    const keepalive = setInterval(() => send({ type: "status", identity: "ann", staleness: null }), 200);
    response.on("close", () => {
      clearInterval(keepalive);
      streams.delete(response);
    });
  }
}).listen(0, "127.0.0.1");
await once(server, "listening");
const { port } = /** @type {import("node:net").AddressInfo} */ (server.address());
const browser = await launchChromium();
const page = await browser.newPage();
page.on("pageerror", assert.ifError);

/** @param {object} message */
function send(message) {
  for (const stream of streams) stream.write(`${JSON.stringify(message)}\n`);
}

/** @param {string[]} nodes */
async function showNodes(...nodes) {
  const rows = nodes.map(
    (node) =>
      `<form data-post="/api/plan"><input type="hidden" value="${node}"><button>Drain</button></form>`,
  );
  const html = `<h1>${nodes}</h1> ${rows.join(" ")} <details><summary>Why</summary>${nodes}</details> ${LOGS}`;
  send({ type: "page", title: "Nodes", html });
  await page.waitForSelector(`h1:text-is("${nodes}")`);
}

/**
 * Sends lines such as `a5`, which task a wrote at time 5.
 * @param {string[]} texts
 * @param {{replay?: boolean, skipped?: number}} batch
 */
async function log(texts, batch) {
  const lines = texts.map((text) => ({ task: text[0], label: text[0], timeNs: text.slice(1), text }));
  send({ type: "logs", notices: [], lines, ...batch });
  await page.waitForSelector(`.text:text-is("${texts.at(-1)}")`);
}

async function aPastedLinkSignsIn() {
  await page.goto(`http://127.0.0.1:${port}/`);
  await page.waitForSelector("#signed-out");
  await page.goto(`http://127.0.0.1:${port}/#token=t`);
  await page.waitForSelector("#freshness[data-state=live]");
  assert.doesNotMatch(page.url(), /token/);
}

async function aFocusedButtonKeepsItsTarget() {
  await showNodes("h1", "h2");
  await page.click("summary");
  await page.focus("[value=h2] + button");
  await showNodes("h2", "h3", "h1");
  await page.waitForSelector("[value=h2] + button:focus");
  await showNodes("h3", "h1");
  assert.equal(await page.locator("button:focus").count(), 0);
  await page.waitForSelector("details[open]");
}

async function aDoubleClickRunsOnce() {
  await page.click("[value=h1] + button");
  await page.locator("#dialog button").evaluate((/** @type {HTMLElement} */ button) => {
    button.click();
    button.click();
  });
  assert.equal(await page.textContent("#dialog .error"), "<b>denied</b>: see why");
  await page.click("#dialog button");
  assert.equal(runs, 1);
}

async function aLostStreamResumesWithoutDuplicates() {
  await log(["b1", "a8", "a9"], { replay: true });
  server.close().closeAllConnections();
  await page.waitForSelector('#freshness[data-state=stale]:has-text("No connection"):has-text("s old")');
  server.listen(port, "127.0.0.1");
  await page.waitForSelector("#freshness[data-state=live]");
  await showNodes("h1");
  await log(["b5", "a8", "a9", "a10"], { replay: true });
  const gap = "Earlier lines of b may be missing";
  assert.deepEqual(await page.locator(".text").allTextContents(), ["b1", "a8", "a9", gap, "b5", "a10"]);
}

async function theLogIsBoundedAndSearchable() {
  const flood = Array.from({ length: 2100 }, (_, time) => `c${time}`);
  await log(flood, {});
  await log(["c3000"], { skipped: 900 });
  assert.equal(await page.locator(".log-line").count(), 2000);
  await page.waitForSelector('.notice:has-text("900 lines skipped")');

  // A search starts a new stream, whose matches may be older than the lines so far.
  await page.fill("#log-search", "C5");
  await eventually(() =>
    assert.deepEqual(
      [...streams].map(({ req }) => req.url),
      ["/api/stream?page=%2F&search=C5"],
    ),
  );
  await log(["c5"], { replay: true });
  assert.deepEqual(await page.locator(".text").allTextContents(), ["c5"]);
}

async function onlyAVisibleTabHasAStream() {
  await page.click('nav a[href="/audit"]');
  for (const hidden of [true, false]) {
    await page.evaluate((value) => {
      Object.defineProperty(document, "hidden", { value, configurable: true });
      document.dispatchEvent(new Event("visibilitychange"));
    }, hidden);
    const expected = hidden ? [] : ["/api/stream?page=%2Faudit"];
    await eventually(() =>
      assert.deepEqual(
        [...streams].map(({ req }) => req.url),
        expected,
      ),
    );
  }
}

try {
  await aPastedLinkSignsIn();
  await aFocusedButtonKeepsItsTarget();
  await aDoubleClickRunsOnce();
  await aLostStreamResumesWithoutDuplicates();
  await theLogIsBoundedAndSearchable();
  await onlyAVisibleTabHasAStream();
} finally {
  await browser.close();
  server.close().closeAllConnections();
}
