// The browser of one scenario, with the dashboards of its operators.

import assert from "node:assert/strict";
import { once } from "node:events";
import { request } from "node:http";
import { shoal } from "./cluster.js";
import { Dashboard, Tab } from "./dashboard.js";

export class Workstation {
  /** @type {Tab[]} */
  tabs = [];

  /** @param {import("playwright-core").Browser} browser */
  constructor(browser) {
    this.browser = browser;
  }

  async newTab() {
    const tab = await Tab.open(this.browser);
    this.tabs.push(tab);
    return tab;
  }

  /**
   * Adds an operator, starts their dashboard, and opens its link. The default name is unique, so that the
   * operator's audit records are those of this dashboard.
   * @param {string} role
   */
  async signIn(role, { flags = "", operator = `${role}-${process.pid}` } = {}) {
    const credential = await shoal(`operator add ${operator} --role ${role} ${flags} --credential`);
    const dashboard = new Dashboard({ SHOAL_CREDENTIAL: credential });
    const [tab, link] = await Promise.all([this.newTab(), dashboard.firstLink]);
    await tab.visit(link);
    await tab.sees("#identity", operator);
    return { tab, dashboard, operator };
  }
}

/**
 * Sends a request to a tab's dashboard from outside the browser, and returns the response's status.
 * @param {Tab} tab
 * @param {string} path
 * @param {string} body Empty for a GET.
 * @param {Record<string, string | null>} changes Replaces the headers that the tab would send. `null` omits one.
 */
export async function statusOf(tab, path, body, changes = {}) {
  const url = new URL(path, tab.page.url());
  const key = await tab.page.evaluate(() => localStorage.getItem("shoal-session"));
  assert(key, "the tab has no session");
  const entries = Object.entries({ origin: url.origin, authorization: `Bearer ${key}`, ...changes });
  const headers = Object.fromEntries(entries.filter(([, value]) => value !== null));
  const [response] = await once(
    request(url, { method: body ? "POST" : "GET", headers }).end(body),
    "response",
  );
  response.destroy();
  return Number(response.statusCode);
}
