// Reads the tab's stream, and reconnects when it is lost. EventSource cannot send the session's header.

import { HttpError, request } from "./session.js";

/**
 * @typedef {{type: "page", title: string, html: string}} PageMessage
 * @typedef {{type: "error", message: string}} ErrorMessage The page could not be rendered.
 * @typedef {{type: "status", identity: string, staleness: {reason: string, ageMs: number} | null}} Status
 * @typedef {{task: string, label: string, timeNs: string, stderr: boolean, text: string}} LogLine
 */

/**
 * @typedef {object} LogBatch
 * @property {"logs"} type
 * @property {boolean} replay Whether the log starts again, with the tail of each task.
 * @property {number} skipped The number of lines that the server dropped before these.
 * @property {string[]} notices Reports of missing output.
 * @property {string | null} note The new note above the log, or null to keep it.
 * @property {LogLine[]} lines
 */

/**
 * A message of the server, or a failure of the stream.
 * @typedef {PageMessage | ErrorMessage | Status | LogBatch | {type: "lost" | "signed-out"}} StreamEvent
 */

const RETRY_DELAY_MS = 1000;
/** The server sends a status every second. A dead SSH tunnel sends nothing, not even an error. */
const SILENCE_MAX_MS = 8000;

/**
 * Passes a page's events to `handle`, until `signal` aborts or the server rejects the request.
 * @param {URLSearchParams} query The `page`, and the `search` in its log.
 * @param {AbortSignal} signal
 * @param {(event: StreamEvent) => void} handle
 */
export async function follow(query, signal, handle) {
  while (!signal.aborted) {
    const error = await read(query, signal, handle).catch((error) => error);
    if (signal.aborted) return;
    if (error instanceof HttpError) {
      handle(error.status === 401 ? { type: "signed-out" } : { type: "error", message: error.message });
      return;
    }
    console.debug("the stream ended", error);
    handle({ type: "lost" });
    await new Promise((resolve) => setTimeout(resolve, RETRY_DELAY_MS));
  }
}

/** @type {typeof follow} */
async function read(query, signal, handle) {
  const attempt = new AbortController();
  const abort = () => attempt.abort();
  signal.addEventListener("abort", abort, { signal: attempt.signal });
  let watchdog = setTimeout(abort, SILENCE_MAX_MS);
  try {
    const response = await request(`/api/stream?${query}`, { signal: attempt.signal });
    if (!response.body) return;
    const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
    let unfinished = "";
    for (;;) {
      const { done, value } = await reader.read();
      if (done || signal.aborted) return;
      const lines = (unfinished + value).split("\n");
      unfinished = lines.pop() ?? "";
      /** @type {StreamEvent[]} */
      const events = lines.map((line) => JSON.parse(line));
      for (const event of events) handle(event);
      clearTimeout(watchdog);
      watchdog = setTimeout(abort, SILENCE_MAX_MS);
    }
  } finally {
    clearTimeout(watchdog);
    abort();
  }
}
