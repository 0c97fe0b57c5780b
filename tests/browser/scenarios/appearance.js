// Accessibility, layout and screenshots.

/** @import { Workstation } from "../workstation.js" */
/** @import { Tab } from "../dashboard.js" */
import assert from "node:assert/strict";
import { createCanaryService, deploy, requestShop, shoal, startCanary } from "../cluster.js";
import { DESKTOP } from "../dashboard.js";
import { axeSource, eventually } from "../tools.js";

const VIEWPORTS = { phone: { width: 360, height: 740 }, desktop: DESKTOP };
const LABEL_FIX = "--label-add disk=ssd";

/** Each page's name, its path, and a selector for the content that arrives last. */
const PAGES = [
  ["overview", "/", `#problems .fixes:has-text("${LABEL_FIX}")`],
  ["services", "/services", "#services table"],
  ["stack", "/stacks/shop", "#diff ins"],
  ["problem", "/services/search_index", "#problems"],
  ["release", "/services/payments", '#rollout:has-text("waiting for promotion")'],
  ["job", "/services/shop_report", ".log-line"],
  ["service", "/services/shop_web", ".plot svg"],
  ["node", "/nodes/h1", "#volumes table"],
  ["resources", "/resources", "#networks table"],
  ["audit", "/audit?object=search", "#audit table"],
  ["missing", "/services/web", "#missing"],
];

/** @param {Workstation} workstation */
export async function pagesAreAccessibleInBothThemesAndFitAPhone(workstation) {
  const { tab } = await workstation.signIn("admin");
  await Promise.all([
    deploy("shop", { variables: "QUEUE=invoices" }).then(() => shoal("job run shop_report")),
    deploy("search", { flags: "--detach" }),
    createCanaryService("payments").then(() => startCanary("payments", 2)),
  ]);
  await eventually(requestShop);

  const findings = [];
  for (const [name, path, content] of PAGES) {
    await tab.visit(path);
    await tab.sees(content);
    findings.push(...(await inspect(tab, name)));
  }
  await tab.visit("/services/shop_report");
  await tab.page.click("#ended-tasks a >> nth=0");
  await tab.sees("#health", "No health check");
  findings.push(...(await inspect(tab, "task")));
  for (const [name, path, button] of [
    ["dialog-drain", "/nodes/h1", "Drain"],
    ["dialog-rollback", "/stacks/shop", "Roll back"],
  ]) {
    await tab.visit(path);
    await tab.plan(button, ".+");
    findings.push(...(await inspect(tab, name)));
  }
  tab.expectedError = /status of 401/;
  await tab.page.evaluate(() => localStorage.clear());
  await tab.page.reload();
  await tab.sees("#signed-out");
  findings.push(...(await inspect(tab, "signed-out")));
  assert(findings.length === 0, findings.join("\n"));
}

/** @param {Workstation} workstation */
export async function picture(workstation) {
  const { tab } = await workstation.signIn("admin", { operator: "ann" });
  await deploy("shop", { variables: "WEB_REPLICAS=6 WORKER_REPLICAS=4" });
  await deploy("search", { flags: "--detach" });
  await tab.sees("#problems .fixes", LABEL_FIX);
  await tab.sees(".totals", /Tasks running\s*12/);
  await tab.seesCount("#problems .problem", 1);
  await tab.sees("#freshness[data-state=live]");
  await screenshot(tab, `${import.meta.dirname}/../../../deploy/guide/dashboard.png`);
}

/**
 * Returns the findings of axe-core and any overflow, and saves screenshots in `$SHOAL_SCREENSHOTS`.
 * @param {Tab} tab
 * @param {string} name
 */
async function inspect(tab, name) {
  const { page } = tab;
  const directory = process.env.SHOAL_SCREENSHOTS;
  const findings = [];
  await page.evaluate(axeSource());
  for (const [device, viewport] of Object.entries(VIEWPORTS)) {
    await page.setViewportSize(viewport);
    for (const colorScheme of /** @type {const} */ (["light", "dark"])) {
      await page.emulateMedia({ colorScheme });
      const variant = `${name}-${device}-${colorScheme}`;
      if (directory) await screenshot(tab, `${directory}/${variant}.png`);
      const found = await page.evaluate(overflows);
      // Two of the four variants cover both themes and both layouts, in half the time.
      if ((device === "phone") === (colorScheme === "dark")) found.push(...(await page.evaluate(violations)));
      findings.push(...found.map((finding) => `${variant}: ${finding}`));
    }
  }
  return findings;
}

/**
 * @param {Tab} tab
 * @param {string} path
 */
async function screenshot({ page }, path) {
  await page.screenshot({ path, caret: "initial", fullPage: await page.locator("#dialog").isHidden() });
}

/** Runs in the page. */
function overflows() {
  return [...document.querySelectorAll("html, dialog[open]")]
    .filter((element) => element.scrollWidth > element.clientWidth)
    .map((element) => `${element.localName} overflows by ${element.scrollWidth - element.clientWidth} px`);
}

/** Runs in the page. */
async function violations() {
  /** @type {typeof import("axe-core")} */
  const axe = Reflect.get(window, "axe");
  const results = await axe.run({ resultTypes: ["violations"], preload: false });
  return results.violations
    .filter(({ impact }) => impact === "serious" || impact === "critical")
    .map(
      ({ id, nodes }) =>
        `${id} in ${nodes.length} places, such as ${nodes[0].html}\n${nodes[0].failureSummary}`,
    );
}
