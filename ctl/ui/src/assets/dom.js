// Helpers that find and create elements.

/**
 * Returns an element that must exist.
 * @template {Element} T
 * @param {string} id
 * @param {new () => T} type
 */
export function byId(id, type) {
  const found = document.getElementById(id);
  if (!(found instanceof type)) throw new Error(`the page has no #${id}`);
  return found;
}

/**
 * Creates an element. Strings become text nodes, and are never parsed as HTML.
 * @param {string} tag
 * @param {Record<string, string>} attributes
 * @param {(Node | string)[]} children
 */
export function element(tag, attributes, ...children) {
  const created = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) created.setAttribute(name, value);
  created.append(...children);
  return created;
}

/**
 * Splits a message into text, and `code` elements for the parts between two backticks.
 * @param {string} message
 */
export function prose(message) {
  return message.split(/`([^`]*)`/).map((part, index) => (index % 2 ? element("code", {}, part) : part));
}

/**
 * Like {@link setText}, for a message with backticks.
 * @param {Element} node
 * @param {string} message
 */
export function setProse(node, message) {
  const next = element("p", {}, ...prose(message));
  if (node.textContent !== next.textContent) node.replaceChildren(...next.childNodes);
}

/**
 * Parses the output of the server's templates, which escape all data.
 * @param {string} html
 */
export function parseHtml(html) {
  const template = document.createElement("template");
  template.innerHTML = html;
  return template.content;
}

/**
 * Sets a node's text if it differs, so that selections survive and screen readers do not repeat it.
 * @param {Node} node
 * @param {string} text
 */
export function setText(node, text) {
  if (node.textContent !== text) node.textContent = text;
}

/**
 * @param {HTMLFormElement} form
 * @param {HTMLElement | null} submitter
 */
export function formFields(form, submitter) {
  const fields = new URLSearchParams();
  for (const [name, value] of new FormData(form, submitter)) fields.append(name, String(value));
  return fields;
}
