// Builds and updates elements. Strings only ever become text nodes or attribute values, never markup.

/** @typedef {import("./types.js").Child} Child */
/** @typedef {Record<string, string | number | boolean | undefined | ((event: any) => unknown)>} Attributes */

/** Overrides, embeddings and isolates of the text direction. They would reorder the text that follows them. */
const DIRECTION_CONTROLS = /[\u202a-\u202e\u2066-\u2069]/g;
/** The attributes that people read. */
const LABELS = ["title", "aria-label", "placeholder"];

/** Replaces each direction control by its code. @param {string} text */
export const visible = (text) => text.replace(DIRECTION_CONTROLS, (control) => `⟨U+${control.charCodeAt(0).toString(16).toUpperCase()}⟩`);

/**
 * @template {Element} E
 * @param {E} element
 * @param {Attributes} attributes A function becomes an event handler.
 * @param {Child[]} children
 */
function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (typeof value === "function") Object.assign(element, { [name]: value });
    else if (typeof value === "string" && LABELS.includes(name)) element.setAttribute(name, visible(value));
    else if (value !== false && value !== undefined) element.setAttribute(name, value === true ? "" : String(value));
  }
  element.append(...present(children));
  return element;
}

/** @param {Child[]} children */
const present = (children) =>
  /** @type {(Node | string)[]} */ (children.filter(Boolean)).map((child) => (typeof child === "string" ? visible(child) : child));

/**
 * @template {keyof HTMLElementTagNameMap} Tag
 * @param {Tag} tag
 * @param {Attributes} attributes
 * @param {...Child} children
 */
export const h = (tag, attributes = {}, ...children) => fill(document.createElement(tag), attributes, children);

/** @type {(tag: string, attributes?: Attributes, ...children: Child[]) => SVGElement} */
export const svg = (tag, attributes = {}, ...children) =>
  fill(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);

/** @type {(text: string, onclick: () => unknown, attributes?: Attributes) => HTMLButtonElement} */
export const button = (text, onclick, attributes = {}) => h("button", { type: "button", onclick, ...attributes }, text);

/** @type {(text: string, control: HTMLElement) => HTMLLabelElement} */
export const field = (text, control) => h("label", { class: "field" }, h("span", {}, text), control);

/** @type {(attributes?: Attributes) => HTMLInputElement} */
export const input = (attributes = {}) => h("input", { autocomplete: "off", spellcheck: "false", ...attributes });

/** @type {(text: string, tone: import("./types.js").Tone) => HTMLElement} */
export const badge = (text, tone) => h("span", { class: `badge ${tone}` }, text);

/** @type {(title: string, ...children: Child[]) => HTMLElement} */
export const section = (title, ...children) => h("section", {}, h("h2", {}, title), ...children);

/** A list of names with their values. Those without a value are left out. @param {[string, Child][]} pairs */
export const facts = (pairs) =>
  h("dl", { class: "card facts" }, ...pairs.filter(([, value]) => value).flatMap(([name, value]) => [h("dt", {}, name), h("dd", {}, value)]));

/** @type {(onsubmit: () => unknown, attributes: Attributes, ...children: Child[]) => HTMLFormElement} */
export const form = (onsubmit, attributes, ...children) =>
  h("form", { ...attributes, onsubmit: (/** @type {Event} */ event) => { event.preventDefault(); onsubmit(); } }, ...children);

/** @param {Node} node */
const keyOf = (node) => (node instanceof Element ? node.getAttribute("data-key") : null);

/**
 * Makes the content of `parent` equal to `children`. Existing elements are kept, matched by `data-key` or else by
 * position, so that a poll disturbs neither the focus nor a selection.
 * @param {Element} parent
 * @param {...Child} children
 */
export function update(parent, ...children) {
  const wanted = present(children).map((child) => (typeof child === "string" ? document.createTextNode(child) : child));
  const keys = new Set(wanted.map(keyOf));
  const keyed = new Map();
  for (const old of [...parent.childNodes].filter(keyOf)) {
    if (keys.has(keyOf(old))) keyed.set(keyOf(old), old);
    else old.remove();
  }
  wanted.forEach((fresh, at) => {
    const here = parent.childNodes[at] ?? null;
    const old = keyOf(fresh) ? keyed.get(keyOf(fresh)) : here && !keyOf(here) && here;
    const kept = old && old.nodeName === fresh.nodeName ? patch(old, fresh) : fresh;
    if (kept !== here) parent.insertBefore(kept, here);
  });
  while (parent.childNodes.length > wanted.length) parent.lastChild?.remove();
}

/** @type {(old: Node, fresh: Node) => Node} */
function patch(old, fresh) {
  if (old instanceof Element && fresh instanceof Element) {
    for (const name of old.getAttributeNames()) if (!fresh.hasAttribute(name)) old.removeAttribute(name);
    for (const { name, value } of fresh.attributes) if (old.getAttribute(name) !== value) old.setAttribute(name, value);
    if (old instanceof HTMLElement && fresh instanceof HTMLElement) old.onclick = fresh.onclick;
    update(old, ...fresh.childNodes);
  } else if (old.nodeValue !== fresh.nodeValue) old.nodeValue = fresh.nodeValue;
  return old;
}
