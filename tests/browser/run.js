// Runs one function of scenarios/, named in snake case. `tests/src/browser.rs` sets the environment.

import assert from "node:assert/strict";
import * as access from "./scenarios/access.js";
import * as actions from "./scenarios/actions.js";
import * as appearance from "./scenarios/appearance.js";
import * as faults from "./scenarios/faults.js";
import * as streams from "./scenarios/streams.js";
import { launchChromium } from "./tools.js";
import { Workstation } from "./workstation.js";

/** @type {Record<string, (workstation: Workstation) => Promise<void>>} */
const scenarios = { ...access, ...actions, ...appearance, ...faults, ...streams };
const name = (process.argv[2] ?? "").replace(/_(.)/g, (_, letter) => letter.toUpperCase());
assert(name in scenarios, `no scenario "${name}": choose one of ${Object.keys(scenarios).join(", ")}`);

const workstation = new Workstation(await launchChromium());
try {
  await scenarios[name](workstation);
  assert(
    workstation.tabs.every((tab) => tab.errors.length === 0),
    "the browser logged errors",
  );
} catch (error) {
  process.exitCode = 1;
  for (const { page, errors } of workstation.tabs) {
    const text = await page.locator("body").innerText({ timeout: 10_000 }).catch(String);
    // The dialog is at the end, after the logs.
    const shown = text.length > 8_000 ? `${text.slice(0, 6_000)}\n…\n${text.slice(-2_000)}` : text;
    console.error(`--- ${page.url()}\n${shown}\n--- console errors:`, errors);
  }
  console.error(error);
}
await workstation.browser.close();
process.exit();
