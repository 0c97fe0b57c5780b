// A `shoal ui` process, and a browser tab that shows it.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { createInterface } from "node:readline";
import { eventually, requiredVariable, TIMEOUT_MS } from "./tools.js";

export const DESKTOP = { width: 1280, height: 800 };

export class Dashboard {
  #lines;

  /** @param {Record<string, string>} variables Added to the environment of `shoal ui`. */
  constructor(variables = {}, flags = ["--no-open"]) {
    this.process = spawn(requiredVariable("SHOAL_PROGRAM"), ["ui", ...flags], {
      env: { ...process.env, ...variables },
      stdio: ["pipe", "pipe", "inherit"],
    });
    process.once("exit", () => this.process.kill("SIGKILL"));
    this.#lines = createInterface(this.process.stdout)[Symbol.asyncIterator]();
    this.firstLink = this.#readLink();
  }

  newLink() {
    this.process.stdin.write("\n");
    return this.#readLink();
  }

  /** @returns {Promise<string>} */
  async #readLink() {
    const { done, value } = await this.#lines.next();
    assert(!done, "`shoal ui` exited without a link");
    assert.match(value, /^http:\/\/127\.0\.0\.1:\d+\/#token=\S+$/);
    return value;
  }
}

export class Tab {
  /** @type {string[]} Uncaught exceptions and console errors, which include violations of the CSP. */
  errors = [];
  /** @type {RegExp | undefined} Matches the console errors that a scenario provokes. */
  expectedError;

  /**
   * Opens an empty tab with its own storage.
   * @param {import("playwright-core").Browser} browser
   */
  static async open(browser) {
    const context = await browser.newContext({ viewport: DESKTOP, reducedMotion: "reduce" });
    context.setDefaultTimeout(TIMEOUT_MS);
    return new Tab(await context.newPage());
  }

  /** @param {import("playwright-core").Page} page */
  constructor(page) {
    this.page = page;
    page.on("pageerror", (error) => this.errors.push(error.stack ?? error.message));
    page.on("console", (message) => {
      if (message.type() === "error" && !this.expectedError?.test(message.text())) {
        this.errors.push(`${message.text()} (${message.location().url})`);
      }
    });
  }

  /**
   * Loads a link or a path, and waits for the page's content.
   * @param {string} target
   */
  async visit(target) {
    await this.page.goto(new URL(target, this.page.url()).href);
    await this.sees("main h1");
  }

  /**
   * Waits for a visible element that contains `text`.
   * @param {string} selector
   * @param {string | RegExp} [text]
   */
  async sees(selector, text) {
    await this.page.locator(selector).filter({ hasText: text, visible: true }).first().waitFor();
  }

  /**
   * Waits until exactly `count` elements match.
   * @param {string} selector
   * @param {number} count
   */
  async seesCount(selector, count) {
    await eventually(async () => {
      const found = await this.page.locator(selector).count();
      assert.equal(found, count, `${found} elements match ${selector}, expected ${count}`);
    });
  }

  /** @param {string} name */
  button(name) {
    return this.page.getByRole("button", { name, exact: true });
  }

  /**
   * Clicks an action's button, and checks the equivalent command in its plan.
   * @param {string} button
   * @param {string} command Without `shoal` and the flags that select the cluster.
   */
  async plan(button, command) {
    await this.button(button).click();
    await this.#dialogShows("pre.command");
    assert.match(
      await this.page.locator("#dialog pre.command").innerText(),
      new RegExp(`^shoal (.+ )?${command}$`),
    );
  }

  async confirm() {
    await this.button("Confirm").click();
    await this.#dialogShows(".success");
    await this.button("Close").click();
  }

  /** @param {string} selector */
  async #dialogShows(selector) {
    await this.sees(`#dialog :is(${selector}, .error)`);
    assert.deepEqual(await this.page.locator("#dialog .error").allInnerTexts(), []);
  }
}
