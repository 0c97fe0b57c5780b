// Faults, on a cluster of three managers.

/** @import { Workstation } from "../workstation.js" */
/** @import { Tab } from "../dashboard.js" */
import assert from "node:assert/strict";
import { once } from "node:events";
import { bed, createService, shoal } from "../cluster.js";
import { eventually } from "../tools.js";

const LOG_LINES_MAX = 2_000;

/** @param {Workstation} workstation */
export async function logFloodLeavesTheTabWorking(workstation) {
  await createService("flood", "shoal/idle:1 sh -c 'while :; do seq 20000; sleep 1; done'");
  const { tab } = await workstation.signIn("admin");
  await tab.visit("/services/flood");
  await tab.sees(".log-line.notice", "lines skipped");
  await tab.seesCount(".log-line", LOG_LINES_MAX);
  const oldest = await tab.page.evaluateHandle(() => document.querySelector(".log-line"));
  await eventually(async () => assert.equal(await oldest.evaluate((line) => line?.isConnected), false));
  await tab.seesCount(".log-line", LOG_LINES_MAX);

  await tab.page.getByRole("spinbutton", { name: "Replicas" }).fill("0");
  await tab.plan("Scale", "service scale flood=0");
  await tab.confirm();
  await tab.sees(".facts", "0/0");
  await shoal("service rm flood");
}

/** @param {Workstation} workstation */
export async function stoppedDashboardShowsTheAgeOfItsData(workstation) {
  const { tab, dashboard } = await workstation.signIn("viewer");
  tab.expectedError = /net::ERR_/;
  // A suspended process keeps its connections open, so only the missing keepalives reveal it.
  dashboard.process.kill("SIGSTOP");
  await seesAgingData(tab);
  dashboard.process.kill("SIGCONT");
  await tab.sees("#freshness[data-state=live]");

  dashboard.process.kill("SIGINT");
  assert.deepEqual(await once(dashboard.process, "exit"), [0, null]);
  await seesAgingData(tab);
}

/** @param {Workstation} workstation */
export async function lostQuorumShowsTheAgeOfTheData(workstation) {
  const { tab } = await workstation.signIn("admin");
  for (const host of ["2", "3"]) await bed("exec", host, "systemctl stop shoal-manager");
  await seesAgingData(tab);
  await tab.sees(".totals", "no quorum");

  tab.expectedError = /status of 503/;
  await tab.visit("/services/shop_worker");
  await tab.button("Restart").click();
  await tab.sees("#dialog .error", "nothing was done");
  await tab.button("Close").click();

  for (const host of ["2", "3"]) await bed("exec", host, "systemctl start shoal-manager");
  await tab.sees("#freshness[data-state=live]");
  await eventually(() => shoal("cluster status --check"));
}

/** @param {Workstation} workstation */
export async function deadNodeAppearsWithItsFix(workstation) {
  await createService("ledger", "--mount type=volume,source=ledger,target=/data shoal/idle:1");
  const node = await shoal("service ps --format '{{.Node}}' ledger");
  const { tab } = await workstation.signIn("viewer");
  await tab.sees("#problems", "No problems");

  // Chromium runs on the switch, and may drop its connections when a port disappears.
  tab.expectedError = /ERR_NETWORK_CHANGED/;
  await bed("power-off", node.slice(1));
  await tab.sees(`#problems [data-key="node ${node}"] .badge`, "down");
  await tab.sees('#problems [data-key="service ledger"] .fixes', `shoal node rm --force ${node}`);
  await tab.sees("#nodes .node.down", node);
  await tab.sees("#events", node);
  await tab.sees("#freshness[data-state=live]");
}

/**
 * Waits until the overview is marked as stale and its age grows, and checks that it keeps its data.
 * @param {Tab} tab
 */
async function seesAgingData(tab) {
  const age = async () => {
    const text = await tab.page.locator("#freshness[data-state=stale]").innerText();
    return text.match(/The data is (\d+ \w+) old/)?.[1] ?? assert.fail(`no age in "${text}"`);
  };
  const first = await age();
  await eventually(async () => assert.notEqual(await age(), first));
  await tab.sees("#nodes", "h3");
}
