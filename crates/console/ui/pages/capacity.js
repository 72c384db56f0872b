// What servers and accounts use, against what they are allowed.

import { href } from "../api.js";
import { aside } from "../columns.js";
import { h } from "../dom.js";
import { bytes, capitalize, exact } from "../format.js";
import { stateOf } from "../sentences.js";
import { table } from "../table.js";
import { stack } from "../views.js";

/** @typedef {import("../types.js").Usage} Usage */

/** @type {(usage: Usage, amount: number) => string} */
const amountOf = ({ resource }, amount) => (/storage|memory/.test(resource) ? bytes(amount) : exact(amount));

/** @param {Usage} usage */
const share = ({ percent, state }) => percent !== null && h("span", { class: `share ${stateOf(state)[1]}` },
  h("progress", { max: 100, value: percent, "aria-hidden": "true" }), `${exact(percent)} %`);

/** @type {import("../table.js").Column<Usage>[]} */
const COLUMNS = [
  { title: "Name", sort: "label", cell: (u) => [h("a", { href: href(u.kind, { name: u.name }) }, u.label), aside(u.site)] },
  { title: "Resource", sort: "resource", cell: (u) => [capitalize(u.resource), aside(u.tier)] },
  { title: "Used", sort: "used", number: true, cell: (u) => [amountOf(u, u.used), u.limit !== null && h("span", { class: "aside narrow" }, `of ${amountOf(u, u.limit)}`)] },
  { title: "Allowed", sort: "allowed", number: true, wide: true, cell: (u) => (u.limit === null ? "no limit" : amountOf(u, u.limit)) },
  { title: "Share", sort: "percent", number: true, cell: share },
];

/**
 * The usage of all servers or accounts, or of the one with `name`.
 * @type {(title: string, fixed: {kind: Usage["kind"], name?: string}) => import("../views.js").Part}
 */
export const usageTable = (title, fixed) => table({
  endpoint: "capacity",
  noun: `${fixed.kind} limits`,
  heading: h("h2", {}, title),
  fixed,
  columns: COLUMNS.slice(fixed.name ? 1 : 0),
  key: (u) => JSON.stringify([u.site, u.name, u.resource, u.tier]),
});

/** @returns {import("../types.js").View} */
export function capacityPage() {
  const page = stack(usageTable("Servers", { kind: "server" }), usageTable("Accounts", { kind: "account" }));
  page.element.prepend(h("h1", { class: "hidden" }, "Capacity"));
  return page;
}
