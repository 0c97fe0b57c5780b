// The entry point: keeps one stream open for the current address while the tab is visible, and shows its events.

import { startDialog } from "./dialog.js";
import { byId, element, formFields, parseHtml, prose, setText } from "./dom.js";
import { clearLogs, logSearch, showLogs } from "./logs.js";
import { morph } from "./morph.js";
import { linkToken, SESSION_KEY, signIn } from "./session.js";
import { follow } from "./stream.js";
import { startTheme } from "./theme.js";
import { formatDuration, updateAges } from "./time.js";

/** The age from which data no longer counts as live, even if no failure is known. */
const LIVE_AGE_MAX_MS = 4000;
/** The pause in typing after which a search starts. Each one is a request to the managers, and is audited. */
const SEARCH_DELAY_MS = 500;
const SIGN_IN_HELP =
  "A link works only once, and expires. To get a new link, press Enter in the terminal where shoal ui runs.";

const main = byId("main", HTMLElement);
const freshness = byId("freshness", HTMLElement);

let stream = new AbortController();
/** The addresses of the page that the stream is for, and of the page in `main`. */
let requestedPage = "";
let shownPage = "";
/** The text by which the stream filters the log. */
let requestedSearch = "";
let searchTimer = 0;
/** When the data was last known to be current, or 0 if there is no data. */
let currentAt = 0;
let staleReason = "";

function connect() {
  stream.abort();
  stream = new AbortController();
  requestedPage = location.pathname + location.search;
  main.setAttribute("aria-busy", String(requestedPage !== shownPage));
  showFreshness();
  const search = isShownPath() ? logSearch() : "";
  if (search !== requestedSearch) clearLogs();
  requestedSearch = search;
  const query = new URLSearchParams({ page: requestedPage });
  if (search) query.set("search", search);
  // All tabs together have only six connections to the server.
  if (!document.hidden) follow(query, stream.signal, handle);
}

function isShownPath() {
  return shownPage.split("?")[0] === location.pathname;
}

function scheduleSearch() {
  clearTimeout(searchTimer);
  searchTimer = setTimeout(() => {
    if (logSearch() !== requestedSearch) connect();
  }, SEARCH_DELAY_MS);
}

/** @param {import("./stream.js").StreamEvent} event */
function handle(event) {
  switch (event.type) {
    case "page":
      showPage(event.title, parseHtml(event.html));
      // A page that returns after an error has an empty search field.
      if (requestedSearch && !logSearch()) scheduleSearch();
      break;
    case "logs":
      showLogs(event);
      break;
    case "status":
      setText(byId("identity", HTMLElement), event.identity);
      currentAt = Date.now() - (event.staleness?.ageMs ?? 0);
      staleReason = event.staleness?.reason.replaceAll("`", "") ?? "";
      break;
    case "lost":
      staleReason = "No connection to shoal ui";
      break;
    case "error":
      showMessage("page-error", "Cannot show this page", event.message);
      break;
    case "signed-out":
      setText(byId("identity", HTMLElement), "");
      showMessage("signed-out", "Not signed in", SIGN_IN_HELP);
      break;
  }
  showFreshness();
}

/**
 * @param {string} title
 * @param {ParentNode} content
 */
function showPage(title, content) {
  document.title = `${title} · Shoal`;
  updateAges(content);
  // A new query, such as a filter, keeps the focus and the scroll position.
  if (isShownPath()) {
    morph(main, content);
  } else {
    main.replaceChildren(...content.childNodes);
    if (shownPage) main.focus({ preventScroll: true });
    scrollTo(0, history.state?.scrollY ?? 0);
  }
  if (shownPage !== requestedPage) finishNavigation();
}

function finishNavigation() {
  shownPage = requestedPage;
  main.setAttribute("aria-busy", "false");
  for (const form of main.querySelectorAll("form")) form.reset();
  if (location.hash) document.getElementById(location.hash.slice(1))?.scrollIntoView();
  for (const link of document.querySelectorAll("nav a")) {
    link.ariaCurrent = link.getAttribute("href") === location.pathname ? "page" : null;
  }
}

/**
 * Shows a message in place of the page.
 * @param {string} id
 * @param {string} title
 * @param {string} text
 */
function showMessage(id, title, text) {
  const section = element("section", { id }, element("h1", {}, title), element("p", {}, ...prose(text)));
  showPage(title, element("div", {}, section));
  currentAt = 0;
  staleReason = "No data";
}

function showFreshness() {
  const age = Date.now() - currentAt;
  const reason = staleReason || (age > LIVE_AGE_MAX_MS ? "Connecting" : "");
  if (!currentAt && !staleReason) return;
  const text = reason ? reason.charAt(0).toUpperCase() + reason.slice(1) : "Live";
  // A screen reader announces a new reason, but not every second of the age.
  freshness.ariaLive = freshness.textContent?.startsWith(`${text}.`) ? "off" : "polite";
  freshness.dataset.state = reason ? "stale" : "live";
  setText(freshness, reason && currentAt ? `${text}. The data is ${formatDuration(age)} old.` : text);
}

/** @param {string | URL} address */
function navigate(address) {
  history.replaceState({ scrollY }, "");
  if (String(address) !== location.href) history.pushState(null, "", address);
  byId("dialog", HTMLDialogElement).close();
  connect();
}

document.addEventListener("click", (event) => {
  const link = event.target instanceof Element ? event.target.closest("a") : null;
  if (!link || link.origin !== location.origin || link.target || event.defaultPrevented) return;
  if (event.ctrlKey || event.metaKey || event.shiftKey || event.altKey) return;
  if (link.hash && link.pathname + link.search === requestedPage) return;
  event.preventDefault();
  navigate(link.href);
});

document.addEventListener("submit", (event) => {
  const form = event.target;
  if (!(form instanceof HTMLFormElement) || form.matches("[data-post], [method=dialog]")) return;
  event.preventDefault();
  const address = new URL(form.getAttribute("action") ?? "", location.href);
  const fields = [...formFields(form, event.submitter)].filter(([, value]) => value !== "");
  address.search = new URLSearchParams(fields).toString();
  navigate(address);
});

document.addEventListener("input", (event) => {
  if (event.target instanceof Element && event.target.id === "log-search") scheduleSearch();
});

addEventListener("popstate", () => {
  // A new link that is pasted into this tab changes only the fragment, and does not reload the document.
  if (linkToken() !== null) signIn().then(connect);
  else if (location.pathname + location.search !== requestedPage) connect();
});

// Another tab has signed in.
addEventListener("storage", (event) => {
  if (event.key === SESSION_KEY) connect();
});

setInterval(() => {
  if (document.hidden) return;
  updateAges(document);
  showFreshness();
}, 1000);

startTheme();
startDialog();
await signIn();
document.addEventListener("visibilitychange", connect);
connect();
