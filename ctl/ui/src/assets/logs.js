// Shows a service's log: appends batches, and drops replayed lines. The server applies the search.

import { byId, element, prose, setProse } from "./dom.js";

/** @import { LogBatch, LogLine } from "./stream.js" */

const LINES_MAX = 2000;
/** The view follows new lines while it is scrolled to within this distance of its end. */
const FOLLOW_DISTANCE_PX = 24;

class LogView {
  list = byId("log-lines", HTMLElement);
  serverNote = "";
  /**
   * The time of each task's newest line. One time for all would not do, because the nodes' clocks differ.
   * @type {Map<string, bigint>}
   */
  newest = new Map();
  /**
   * For each task whose lines are replayed: the time up to which they are known, and whether one has come.
   * @type {Map<string, {until: bigint, overlaps: boolean}>}
   */
  replays = new Map();

  /** @param {LogBatch} batch */
  append(batch) {
    const { list } = this;
    if (batch.replay) {
      for (const [task, until] of this.newest) this.replays.set(task, { until, overlaps: false });
      // The manager repeats the reports that still apply.
      for (const report of list.querySelectorAll("[data-report]")) report.remove();
    }
    const rows = batch.lines.flatMap((line) => this.rowsFor(line));
    if (batch.skipped > 0 && rows.length > 0) {
      rows.unshift(noticeRow(`${batch.skipped} ${batch.skipped === 1 ? "line" : "lines"} skipped`));
    }
    rows.unshift(...batch.notices.map((text) => noticeRow(text, { "data-report": "" })));
    const follows = list.scrollHeight - list.scrollTop - list.clientHeight < FOLLOW_DISTANCE_PX;
    list.append(...rows);
    for (const row of [...list.children].slice(0, -LINES_MAX)) row.remove();
    if (follows) list.scrollTop = list.scrollHeight;
    this.serverNote = batch.note ?? this.serverNote;
    this.updateNote();
  }

  /** @param {LogLine} line */
  rowsFor(line) {
    const time = BigInt(line.timeNs);
    const replay = this.replays.get(line.task);
    if (replay && time <= replay.until) {
      replay.overlaps = true;
      return [];
    }
    this.replays.delete(line.task);
    if (time > (this.newest.get(line.task) ?? -1n)) this.newest.set(line.task, time);
    if (!replay || replay.overlaps) return [lineRow(line)];
    return [noticeRow(`Earlier lines of ${line.label} may be missing`), lineRow(line)];
  }

  updateNote() {
    const hasLines = this.list.querySelector(".log-line:not(.notice)") !== null;
    const empty = logSearch() ? `No match so far. ${this.serverNote}` : this.serverNote || "No output yet.";
    setProse(byId("log-note", HTMLElement), hasLines ? this.serverNote : empty);
  }
}

/** @param {LogLine} line */
function lineRow(line) {
  const date = new Date(Number(line.timeNs) / 1e6);
  return element(
    "div",
    { class: line.stderr ? "log-line stderr" : "log-line" },
    element("time", { title: date.toISOString() }, date.toTimeString().slice(0, 8)),
    element("span", { class: "task" }, line.label),
    element("span", { class: "text" }, line.text),
  );
}

/**
 * @param {string} text
 * @param {Record<string, string>} attributes
 */
function noticeRow(text, attributes = {}) {
  return element(
    "div",
    { class: "log-line notice", ...attributes },
    element("span", { class: "text" }, ...prose(text)),
  );
}

/** @type {LogView | undefined} */
let view;

/** @param {LogBatch} batch */
export function showLogs(batch) {
  if (!document.getElementById("log-lines")) return;
  if (!view?.list.isConnected) view = new LogView();
  view.append(batch);
}

/** Returns the text in the search field, if the page has one. */
export function logSearch() {
  const field = document.getElementById("log-search");
  return field instanceof HTMLInputElement ? field.value : "";
}

/** Removes all lines, for a stream with another search. */
export function clearLogs() {
  view?.list.replaceChildren();
  view = undefined;
}
