// The page of MQTT sessions and shared groups.

import { consumerHref } from "../api.js";
import { aside, stateBadge } from "../columns.js";
import { h } from "../dom.js";
import { count, localTime } from "../format.js";
import { table } from "../table.js";
import { stack } from "../views.js";

/**
 * @typedef {{site: string, account: string, account_label: string, name: string, consumer: string, state: string, queued: number | null,
 *   members: number, connected: number, subscriptions: number | null, left_ms: number | null, ends_ms: number | null}} Entry
 */

/** @param {number | null} ms */
const time = (ms) => (ms === null ? "" : localTime(new Date(ms).toISOString()));

/** @param {Entry} e */
const name = (e) => [
  e.consumer ? h("a", { href: consumerHref({ site: e.site, account: e.account, stream: "$MQTT_msgs", name: e.consumer }) }, e.name) : e.name,
  aside(e.account_label),
];

/** @type {import("../table.js").Column<Entry>[]} */
const COMMON = [
  { title: "State", sort: "state", cell: (e) => stateBadge(e.state) },
  { title: "Queued", sort: "queued", number: true, cell: (e) => count(e.queued) },
];

/** @type {import("../table.js").Column<Entry>[]} */
const SESSIONS = [
  { title: "Client id", sort: "name", cell: name },
  ...COMMON,
  { title: "Subscriptions", sort: "subscriptions", number: true, wide: true, cell: (e) => count(e.subscriptions) },
  { title: "Left", sort: "left_ms", number: true, wide: true, cell: (e) => time(e.left_ms) },
  { title: "Expires", sort: "ends_ms", number: true, wide: true, cell: (e) => time(e.ends_ms) },
];

/** @type {import("../table.js").Column<Entry>[]} */
const GROUPS = [
  { title: "Group", sort: "name", cell: name },
  ...COMMON,
  { title: "Members connected", sort: "members", number: true, cell: (e) => `${e.connected} of ${e.members}` },
];

const shared = { endpoint: "mqtt", states: ["connected", "absent"], key: (/** @type {Entry} */ e) => JSON.stringify([e.site, e.account, e.name, e.consumer]) };

/** @type {() => import("../types.js").View} */
export const mqttPage = () => stack(
  table({ ...shared, noun: "sessions", heading: h("h1", {}, "MQTT sessions"), fixed: { kind: "session" }, columns: SESSIONS }),
  table({ ...shared, noun: "shared groups", heading: h("h2", {}, "Shared groups"), fixed: { kind: "group" }, columns: GROUPS }));
