// Posts the forms of actions, and shows their plans and results in the dialog.

import { byId, element, formFields, parseHtml, prose } from "./dom.js";
import { HttpError, request } from "./session.js";
import { updateAges } from "./time.js";

/** Longer than the server's retries during an election. */
const TIMEOUT_MS = 120_000;
const NO_RESPONSE = "shoal ui did not respond. Check that it is running.";
const OUTCOME_UNKNOWN = "shoal ui did not respond. The action may have run: check the audit log.";

const dialog = byId("dialog", HTMLDialogElement);

export function startDialog() {
  document.addEventListener("submit", (event) => {
    const form = event.target;
    if (!(form instanceof HTMLFormElement) || !form.dataset.post) return;
    if (event.submitter?.getAttribute("formmethod") === "dialog") return;
    event.preventDefault();
    if (!dialog.hasAttribute("aria-busy")) post(form.dataset.post, formFields(form, event.submitter));
  });
  // A double click or a held key would otherwise reach the button of the next step.
  dialog.addEventListener("click", (event) => {
    if (event.detail > 1) event.preventDefault();
  });
  dialog.addEventListener("keydown", (event) => {
    if (event.repeat && (event.key === "Enter" || event.key === " ")) event.preventDefault();
  });
}

/**
 * @param {string} path
 * @param {URLSearchParams} body
 */
async function post(path, body) {
  dialog.setAttribute("aria-busy", "true");
  // This includes Cancel, which cannot stop a request that has been sent.
  for (const button of dialog.querySelectorAll("button")) button.disabled = true;
  try {
    const response = await request(path, { method: "POST", body, signal: AbortSignal.timeout(TIMEOUT_MS) });
    show(parseHtml(await response.text()));
  } catch (error) {
    const lost = path === "/api/run" ? OUTCOME_UNKNOWN : NO_RESPONSE;
    const message = error instanceof HttpError ? error.message : lost;
    show(
      element("h2", { id: "dialog-title" }, "The request failed"),
      element("p", { class: "error", role: "alert" }, ...prose(message)),
      element("form", { class: "buttons", method: "dialog" }, element("button", { autofocus: "" }, "Close")),
    );
  } finally {
    dialog.removeAttribute("aria-busy");
  }
}

/** @param {Node[]} content */
function show(...content) {
  dialog.replaceChildren(...content);
  updateAges(dialog);
  if (!dialog.open) dialog.showModal();
  const title = byId("dialog-title", HTMLElement);
  title.tabIndex = -1;
  const preferred = dialog.querySelector("[autofocus]");
  (preferred instanceof HTMLElement ? preferred : title).focus();
}
