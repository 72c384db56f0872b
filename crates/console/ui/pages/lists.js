// The pages that list servers, streams, consumers, buckets, object stores and clients.

import { href } from "../api.js";
import { CLIENTS, CLOSED_CLIENTS, CONSUMERS, CONSUMER_STATES, LINKS, SERVERS, clientKey, consumerKey, linkKey, streamColumns, streamKey } from "../columns.js";
import { h, update } from "../dom.js";
import { currentAccount, editLink } from "../login.js";
import { table } from "../table.js";
import { stack } from "../views.js";
import { KINDS } from "./fields.js";
import { topology } from "./topology.js";

/** @typedef {(params: Record<string, string>) => import("../types.js").View} Page */

const STREAM_STATES = ["offline", "no_leader", "damaged", "refusing", "tier_failing", "unknown", "degraded", "behind", "source_failing", "hidden", "ok"];

/**
 * The options of a table that is a page. Its search and position are kept in the address, for links and the Back button.
 * @param {string} page
 * @param {string} title
 * @param {Record<string, string>} params
 */
const asPage = (page, title, params) => ({
  endpoint: page,
  noun: title.toLowerCase(),
  heading: h("h1", {}, title),
  params,
  onchange: (/** @type {Record<string, string>} */ changed) => history.replaceState(null, "", href(page, changed)),
});

/** @type {(page: string, title: string, kind: import("../types.js").Stream["kind"]) => Page} */
const streamsOf = (page, title, kind) => (params) => {
  const control = h("span", { class: "controls" });
  const list = table({
    ...asPage(page, title, params),
    endpoint: "streams",
    control,
    fixed: kind === "stream" ? {} : { kind },
    columns: streamColumns(kind),
    states: STREAM_STATES,
    key: streamKey,
  });
  function refresh() {
    update(control, editLink(currentAccount(), `New ${KINDS[kind].noun}`, href("edit", { kind })));
    return list.refresh();
  }
  return { element: list.element, refresh };
};

export const streamsPage = streamsOf("streams", "Streams", "stream");
export const bucketsPage = streamsOf("buckets", "Buckets", "bucket");
export const objectStoresPage = streamsOf("objects", "Object stores", "objects");

/** @type {Page} */
export const consumersPage = (params) =>
  table({ ...asPage("consumers", "Consumers", params), columns: CONSUMERS, states: CONSUMER_STATES, key: consumerKey });

/** @type {Page} */
export const clientsPage = (params) => stack(
  table({ ...asPage("clients", "Clients", params), columns: CLIENTS, states: ["slow", "ok"], key: clientKey }),
  table({ endpoint: "closed", noun: "disconnected clients", heading: h("h2", {}, "Recently disconnected"), columns: CLOSED_CLIENTS, key: clientKey }));

/** @type {Page} */
export function serversPage(params) {
  const states = ["offline", "silent", "no_report", "unhealthy", "hidden", "ok"];
  return stack(
    table({ ...asPage("servers", "Servers", params), columns: SERVERS, states, key: (s) => s.name }),
    topology(),
    table({ endpoint: "links", noun: "links", heading: h("h2", {}, "Links"), columns: LINKS, key: linkKey }));
}
