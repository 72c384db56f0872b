// The page of one account: its capacity, streams and clients.

import { CLIENTS, clientKey, streamColumns, streamKey } from "../columns.js";
import { h } from "../dom.js";
import { table } from "../table.js";
import { answerOf, stack } from "../views.js";
import { usageTable } from "./capacity.js";

/** @type {(params: Record<string, string>) => import("../types.js").View} */
export function accountPage({ name = "" }) {
  const fixed = { account: name };
  const streams = streamColumns("stream").filter(({ sort }) => sort !== "account_label");
  return stack(
    answerOf("api/capacity", { kind: "account", name, limit: 1 }, ({ rows }) => [h("div", { class: "bar" }, h("h1", {}, rows[0]?.label ?? name))]),
    usageTable("Capacity", { kind: "account", name }),
    table({ endpoint: "streams", noun: "streams", heading: h("h2", {}, "Streams"), fixed, columns: streams, key: streamKey }),
    table({ endpoint: "clients", noun: "clients", heading: h("h2", {}, "Clients"), fixed: { account_id: name }, columns: CLIENTS, key: clientKey }));
}
