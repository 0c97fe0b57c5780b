// Sessions and roles.

/** @import { Workstation } from "../workstation.js" */
import assert from "node:assert/strict";
import { once } from "node:events";
import { existsSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { createService, shoal } from "../cluster.js";
import { Dashboard } from "../dashboard.js";
import { eventually } from "../tools.js";
import { statusOf } from "../workstation.js";

const RESTART = "action=restart&service=shop_worker";

/** @param {Workstation} workstation */
export async function requestsNeedASessionAndTheOwnOrigin(workstation) {
  const { tab, dashboard } = await workstation.signIn("admin");
  const { hash, port } = new URL(tab.page.url());
  assert.equal(hash, "", "the token stays in the address bar");
  assert.deepEqual(await tab.page.context().cookies(), []);

  // The run has no plan, so it is a conflict once it passes the guards.
  for (const { path, body, accepted } of [
    { path: "/api/stream?page=/", body: "", accepted: 200 },
    { path: "/api/plan", body: RESTART, accepted: 200 },
    { path: "/api/run", body: RESTART, accepted: 409 },
  ]) {
    const statuses = {
      path,
      accepted: await statusOf(tab, path, body),
      noKey: await statusOf(tab, path, body, { authorization: null }),
      wrongKey: await statusOf(tab, path, body, { authorization: "Bearer wrong" }),
      wrongHost: await statusOf(tab, path, body, {
        host: `other.test:${port}`,
        origin: `http://other.test:${port}`,
      }),
      wrongOrigin: await statusOf(tab, path, body, { origin: "http://127.0.0.1" }),
    };
    assert.deepEqual(statuses, {
      path,
      accepted,
      noKey: 401,
      wrongKey: 401,
      wrongHost: 403,
      wrongOrigin: 403,
    });
  }
  assert.equal(await statusOf(tab, "/api/plan", RESTART, { origin: null }), 403);

  // Another browser cannot use the same link, and a new link admits it.
  const other = await workstation.newTab();
  other.expectedError = /status of 401/;
  await other.page.goto(await dashboard.firstLink);
  await other.sees("#signed-out", "press Enter");
  await other.page.goto(await dashboard.newLink());
  await other.sees("#nodes", "h1");

  other.expectedError = /Content Security Policy/;
  const title = await other.page.evaluate(() => {
    const script = document.createElement("script");
    script.append("document.title = 'ran'");
    document.head.append(script);
    return document.title;
  });
  assert.notEqual(title, "ran", "the content security policy allows inline scripts");
}

/** @param {Workstation} workstation */
export async function rolesLimitTheActions(workstation) {
  const { tab: viewer } = await workstation.signIn("viewer");
  for (const path of ["/stacks/shop", "/nodes/h2", "/services/shop_worker"]) {
    await viewer.visit(path);
    await viewer.sees(".facts");
    await viewer.seesCount("form[data-post]", 0);
  }
  await viewer.sees("#log-note", "Logs are not available");
  await viewer.visit("/audit");
  await viewer.sees("#audit", "needs the admin role");
  assert.equal(await statusOf(viewer, "/api/plan", RESTART), 403);
  assert.equal(await statusOf(viewer, "/api/run", RESTART), 403);

  await createService("billing", "--replicas 0 shoal/idle:1");
  const { tab: deployer } = await workstation.signIn("deployer", { flags: "--stack shop" });
  for (const [path, action] of [
    ["/services/billing", "action=scale&service=billing&replicas=1"],
    ["/nodes/h2", "action=drain&node=h2"],
  ]) {
    await deployer.visit(path);
    await deployer.sees(".facts");
    await deployer.seesCount("form[data-post]", 0);
    assert.equal(await statusOf(deployer, "/api/run", action), 403);
  }
  await deployer.visit("/services/shop_report");
  await deployer.plan("Run now", "job run shop_report");
  await deployer.confirm();
  await shoal("service rm billing");
}

/** @param {Workstation} workstation */
export async function rolesLimitTheSettingsAndTheOutputOfATask(workstation) {
  await shoal("secret create vault_key /etc/hostname");
  const check = "--health-cmd 'echo fit-$((6*7))' --health-interval 1s";
  await createService(
    "vault",
    `--env PIN=4711 --secret vault_key --limit-memory 64M ${check} shoal/idle:1 sh -c 'echo opened; sleep 9999'`,
  );
  for (const role of /** @type {const} */ (["admin", "deployer", "viewer"])) {
    const { tab } = await workstation.signIn(role, { operator: `vault-${role}` });
    const mayRead = role !== "viewer";
    await tab.visit("/services/vault");
    await tab.sees("#settings", /limits.memory.*environment.PIN\s*<hidden/s);
    assert(!(await tab.page.content()).includes(">4711<"), "the page has the value");
    await tab.page.click("#values a");
    await tab.sees("#values", "Hide");
    await tab.seesCount('#settings code:text-is("4711")', mayRead ? 1 : 0);

    await tab.page.click("#tasks a >> nth=0");
    await tab.sees("#health", "passed");
    assert.equal((await tab.page.content()).includes("fit-42"), mayRead);
    await tab.sees("#logs", mayRead ? "opened" : "Logs are not available");

    await tab.visit("/resources");
    await tab.sees("#secrets", /vault_key.*vault/s);
    await tab.sees("#volumes", /shop_data.*h1.*shop_db/s);
    await tab.sees("#networks", /shop_default.*shop_web/s);
    await tab.sees("#routes", /shop.example.com.*shop_web/s);
    await tab.visit("/nodes/h2");
    await tab.sees("#host table", /Memory\s*[1-9].*disk\s*[1-9]/s);

    if (role !== "deployer") continue;
    await tab.visit("/services/vault?values=shown");
    await tab.sees("#settings", "4711");
    await shoal("operator revoke vault-deployer");
    await tab.sees("#page-error");
    await tab.seesCount("#settings, #logs", 0);
  }
  await shoal("service rm vault");
}

/** @param {Workstation} workstation */
export async function commandOpensTheBrowserAndCleansUpAtCtrlC(workstation) {
  const directory = mkdtempSync(`${tmpdir()}/shoal-opener-`);
  process.once("exit", () => rmSync(directory, { recursive: true }));
  const opener = `${directory}/open`;
  writeFileSync(opener, '#!/bin/sh\nprintf %s "$*" >"$0.new" && mv "$0.new" "$0.args"\n', { mode: 0o755 });
  const credential = await shoal("operator add opener --role viewer --credential");
  const dashboard = new Dashboard({ SHOAL_CREDENTIAL: credential, BROWSER: opener }, []);
  await eventually(async () => assert(existsSync(`${opener}.args`), "no browser was started"));
  const redirect = readFileSync(`${opener}.args`, "utf8");
  for (const address of [`file://${redirect}`, await dashboard.firstLink]) {
    const tab = await workstation.newTab();
    await tab.page.goto(address, { waitUntil: "commit" });
    await tab.sees("#identity", "opener");
    await tab.page.goto("about:blank");
  }
  dashboard.process.kill("SIGINT");
  assert.deepEqual(await once(dashboard.process, "exit"), [0, null]);
  assert(!existsSync(redirect), "the file with the token remains");

  const unreachable = new Dashboard({ SHOAL_HOST: `unix://${directory}/none.sock` });
  const [[code]] = await Promise.all([
    once(unreachable.process, "exit"),
    assert.rejects(unreachable.firstLink),
  ]);
  assert.equal(code, 6);
}
