// The page of one client: who it is, its traffic and subscriptions, and why it disconnected.

import { href } from "../api.js";
import { tile } from "../chart.js";
import { addressOf, libraryOf, serverLink } from "../columns.js";
import { badge, facts, h, section } from "../dom.js";
import { ago, bytes, count, exact, localTime } from "../format.js";
import { grid } from "../table.js";
import { answerOf } from "../views.js";

/** @typedef {{subject: string, qgroup: string, sid: string, msgs: number}} Subscription */
/**
 * @typedef {import("../types.js").Client & {account: string, rtt: string, last_activity: string, tls_version: string, mqtt_client: string,
 *   in_bytes: number, out_bytes: number, subscriptions_list_detail: Subscription[]}} Details
 */

/** @type {import("../table.js").Column<Subscription>[]} */
const SUBSCRIPTIONS = [
  { title: "Subject", cell: (s) => s.subject },
  { title: "Queue group", cell: (s) => s.qgroup },
  { title: "Messages", number: true, cell: (s) => count(s.msgs) },
];

/** @param {Details} client */
function subscriptions({ subscriptions: total, subscriptions_list_detail: list }) {
  return section("Subscriptions",
    list.length ? grid({ caption: "subscriptions", columns: SUBSCRIPTIONS, key: (s) => s.sid }, list) : h("p", { class: "empty" }, "None."),
    total > list.length && h("p", { class: "muted" }, `${exact(list.length)} of ${exact(total)} are shown.`));
}

/** @type {(title: string, messages: number, size: number) => HTMLElement} */
const traffic = (title, messages, size) => tile(title, count(messages), h("p", { class: "small muted" }, bytes(size)));

/** @type {(params: Record<string, string>) => import("../types.js").View} */
export const clientPage = ({ server = "", cid }) => answerOf("api/client", { server, cid }, (/** @type {Details} */ client) => [
  h("div", { class: "bar" }, h("h1", {}, client.name || `Client ${client.cid}`), client.stop ? badge("disconnected", "muted") : badge("connected", "good")),
  h("div", { class: "tiles" },
    traffic("Messages published", client.in_msgs, client.in_bytes),
    traffic("Messages received", client.out_msgs, client.out_bytes),
    tile("Backlog", bytes(client.pending_bytes))),
  h("section", {}, facts([
    ["Disconnected", client.stop && `${localTime(client.stop)}: ${client.reason}`],
    ["Connected", localTime(client.start)],
    ["Last active", ago(client.last_activity)],
    ["Server", serverLink(server)],
    ["Account", client.name_tag && h("a", { href: href("account", { name: client.account || client.name_tag }) }, client.name_tag)],
    ["User", client.authorized_user],
    ["MQTT client id", client.mqtt_client],
    ["Address", addressOf(client)],
    ["Library", libraryOf(client)],
    ["TLS", client.tls_version || "none"],
    ["Round trip", client.rtt],
  ])),
  subscriptions(client),
]);
