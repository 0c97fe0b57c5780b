// The npm packages, and helpers for programs and waiting.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { createRequire } from "node:module";
import { setTimeout as sleep } from "node:timers/promises";
import { promisify } from "node:util";

/** The deadline of every wait. It allows for a busy machine. */
export const TIMEOUT_MS = 90_000;

// The packages are outside the source tree, and only `require` searches NODE_PATH.
const load = createRequire(import.meta.url);
/** @type {typeof import("playwright-core")} */
const playwright = load("playwright-core");

/** @returns {string} */
export function axeSource() {
  return load("axe-core").source;
}

export function launchChromium() {
  return playwright.chromium.launch({
    executablePath: process.env.SHOAL_CHROMIUM ?? "/usr/bin/chromium",
    args: ["--no-proxy-server", "--disable-gpu"],
  });
}

/** @param {string} name */
export function requiredVariable(name) {
  return process.env[name] ?? assert.fail(`${name} is not set: run this script as tests/README.md describes`);
}

/**
 * Runs a program that must succeed, and returns its standard output.
 * @param {string} program
 * @param {string[]} args
 */
export async function execute(program, args) {
  const { stdout } = await promisify(execFile)(program, args, { maxBuffer: Infinity });
  return stdout.trimEnd();
}

/**
 * Repeats `check` until it does not throw. At the deadline, throws its last error.
 * @template T
 * @param {() => T | Promise<T>} check
 */
export async function eventually(check) {
  const deadline = performance.now() + TIMEOUT_MS;
  for (;;) {
    try {
      return await check();
    } catch (error) {
      if (performance.now() > deadline) throw error;
    }
    await sleep(400);
  }
}

/**
 * Returns the number of calls to each gRPC method that was called between two scrapes of a manager.
 * @param {string} before
 * @param {string} after
 */
export function callsBetween(before, after) {
  const series = /^shoal_api_request_duration_seconds_count\{method="(\w+)"\} (\d+)/gm;
  const [old, current] = [before, after].map(
    (text) => new Map([...text.matchAll(series)].map(([, method, count]) => [method, Number(count)])),
  );
  assert(current.size > 0, `the metrics count no calls:\n${after}`);
  const called = [...current].filter(([method, count]) => count !== old.get(method));
  return Object.fromEntries(called.map(([method, count]) => [method, count - (old.get(method) ?? 0)]));
}
