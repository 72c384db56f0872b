// The parts from which the pages of servers, accounts and clients are put together.

import { get, messageOf } from "./api.js";
import { h, update } from "./dom.js";

/** @typedef {import("./types.js").Child} Child */
/** @typedef {{element: HTMLElement, refresh: () => Promise<unknown> | void}} Part */

/** One part below the other. @type {(...parts: Part[]) => Part} */
export const stack = (...parts) =>
  ({ element: h("div", {}, ...parts.map((part) => part.element)), refresh: () => Promise.all(parts.map((part) => part.refresh())) });

/**
 * Shows the answer to one request, or why there is none.
 * @type {(path: string, params: import("./api.js").Params, show: (answer: any) => Child[]) => Part}
 */
export function answerOf(path, params, show) {
  const element = h("section");
  const failure = (/** @type {unknown} */ error) => [h("p", { class: "empty bad", role: "alert" }, messageOf(error))];
  return { element, refresh: async () => update(element, ...await get(path, params).then(show, failure)) };
}
