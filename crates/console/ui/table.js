// Tables. The server searches, sorts and pages the rows, so the browser holds one page however many there are.

import { download, get, messageOf, query, sight } from "./api.js";
import { button, h, input, update } from "./dom.js";
import { exact } from "./format.js";
import { save } from "./payload.js";
import { stateOf } from "./sentences.js";

/** @typedef {import("./types.js").Child} Child */

/**
 * @template R
 * @typedef {object} Column The first column names the row.
 * @property {string} title
 * @property {(row: R) => Child | Child[]} cell
 * @property {string} [sort] The server's name of the column.
 * @property {boolean} [number] Aligned right, and sorted largest first.
 * @property {boolean} [wide] Hidden in narrow windows.
 * @property {boolean} [below] Gets a line of its own in narrow windows.
 */

const PAGE_ROWS = 25;
const TYPING_PAUSE_MS = 150;

/**
 * @template R
 * @param {{caption: string, columns: Column<R>[], key: (row: R) => string, sort?: string, onsort?: (sort: string) => void}} options
 * @param {R[]} rows
 */
export function grid({ caption, columns, key, sort = "", onsort }, rows) {
  const classes = (/** @type {Column<R>} */ column) =>
    [column.number && "number", column.wide && "wide", column.below && "below"].filter(Boolean).join(" ");
  const head = (/** @type {Column<R>} */ column) => {
    const name = column.sort;
    if (!name || !onsort) return h("th", { scope: "col", class: classes(column) }, column.title);
    const order = sort === name ? "ascending" : sort === `-${name}` && "descending";
    const isDescending = order ? order === "ascending" : column.number;
    return h("th", { scope: "col", class: classes(column), "aria-sort": order },
      button(column.title, () => onsort(isDescending ? `-${name}` : name)));
  };
  const line = (/** @type {R} */ row) => h("tr", { "data-key": key(row) }, ...columns.map((column, at) =>
    h(at ? "td" : "th", { scope: !at && "row", class: classes(column) }, ...[column.cell(row)].flat())));
  return h("div", { class: "sheet" }, h("table", {}, h("caption", { class: "hidden" }, caption),
    h("thead", {}, h("tr", {}, ...columns.map(head))), h("tbody", {}, ...rows.map(line))));
}

/**
 * A button that keeps the focus while it cannot be used, unlike a disabled one.
 * @type {(text: string, isUsable: boolean, onclick: () => unknown) => HTMLElement}
 */
export const step = (text, isUsable, onclick) => button(text, () => isUsable && onclick(), { "aria-disabled": String(!isUsable) });

/** @type {(page: {offset: number, total: number, rows: unknown[]}, size: number, go: (offset: number) => unknown) => HTMLElement} */
export function pager({ offset, total, rows }, size, go) {
  const isPaged = total > size;
  return h("div", { class: "pager" },
    h("span", { class: "muted" }, `${exact(offset + 1)}–${exact(offset + rows.length)} of ${exact(total)}`),
    isPaged && step("Previous", offset > 0, () => go(Math.max(0, offset - size))),
    isPaged && step("Next", offset + size < total, () => go(offset + size)));
}

/** @type {(label: string, value: string, onsearch: (text: string) => unknown) => HTMLInputElement} */
export function searchBox(label, value, onsearch) {
  let timer = 0;
  const oninput = () => {
    clearTimeout(timer);
    timer = setTimeout(() => onsearch(box.value.trim()), TYPING_PAUSE_MS);
  };
  const box = input({ type: "search", "aria-label": label, placeholder: label, value, oninput });
  return box;
}

/**
 * A table of one of the server's lists.
 * @template R
 * @param {object} options
 * @param {string} options.endpoint
 * @param {string} options.noun What the rows are, in the plural.
 * @param {HTMLElement} options.heading
 * @param {Child} [options.control] Follows the search and the filter.
 * @param {Column<R>[]} options.columns
 * @param {(row: R) => string} options.key
 * @param {string[]} [options.states] The states to filter by.
 * @param {Record<string, string>} [options.fixed] Filters that the user cannot change.
 * @param {Record<string, string>} [options.params] The user's search, filters, order and page.
 * @param {(params: Record<string, string>) => void} [options.onchange]
 */
export function table({ endpoint, noun, heading, control, columns, key, states = [], fixed = {}, params = {}, onchange }) {
  const content = h("div");
  const csv = h("a", { class: "button", download: `${endpoint}.csv`, onclick: saveAll }, "CSV");
  const csvParams = () => ({ ...params, ...fixed, offset: "", format: "csv" });
  const showError = (/** @type {unknown} */ error) => update(content, h("p", { class: "empty bad", role: "alert" }, messageOf(error)));
  let latest = 0;

  /** A link cannot carry the ticket. @param {Event} event */
  function saveAll(event) {
    event.preventDefault();
    download(`api/${endpoint}`, csvParams()).then(async (response) => save(csv.download, [await response.blob()])).catch(showError);
  }

  /** @param {Record<string, string>} changes */
  function change(changes) {
    params = { ...params, offset: "", ...changes };
    if (element.isConnected) onchange?.(params);
    return refresh();
  }

  async function refresh() {
    const turn = ++latest;
    csv.href = `ui/api/${endpoint}${query(csvParams())}`;
    const page = await get(`api/${endpoint}`, { ...params, ...fixed, limit: PAGE_ROWS }).catch((error) => ({ error }));
    // The answer to an earlier keystroke may arrive last.
    if (turn !== latest) return;
    if (page.error) return showError(page.error);
    const isFiltered = params.q || params.state || params.finding;
    const none = sight.isRestricted ? `No ${noun} are shown. Those of other servers may need a login.`
      : isFiltered ? `No ${noun} match, on any server that answered.` : `There are no ${noun}.`;
    const onsort = (/** @type {string} */ sort) => change({ sort });
    update(content,
      params.finding && h("p", { class: "note", "data-key": "finding" }, `Only those with the finding ${params.finding}. `, button("Show all", () => change({ finding: "" }))),
      page.total ? grid({ caption: noun, columns, key, sort: params.sort, onsort }, page.rows)
        : h("p", { class: "empty" }, none),
      page.total > 0 && pager(page, PAGE_ROWS, (offset) => change({ offset: String(offset) })));
  }

  const option = (/** @type {string} */ state) => h("option", { value: state, selected: state === params.state }, stateOf(state)[0]);
  /** @type {HTMLSelectElement} */
  const filter = h("select", { "aria-label": `State of ${noun}`, onchange: () => change({ state: filter.value }) },
    h("option", { value: "" }, "any state"), ...states.map(option));
  const search = searchBox(`Search ${noun}`, params.q ?? "", (q) => change({ q }));
  const element = h("section", {}, h("div", { class: "bar" }, heading, search, states.length > 0 && filter, csv, control), content);
  return { element, refresh };
}
