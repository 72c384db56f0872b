// The columns of the tables of servers, links, streams, consumers and clients.

import { consumerHref, href, streamHref } from "./api.js";
import { badge, h } from "./dom.js";
import { UNKNOWN, age, ago, bytes, count, rate, sentence } from "./format.js";
import { reasonTitle, stateOf } from "./sentences.js";

/** @typedef {import("./types.js").Stream} Stream */
/** @typedef {import("./types.js").Consumer} Consumer */
/** @template R @typedef {import("./table.js").Column<R>} Column */

/** @param {string} state */
export const stateBadge = (state) => badge(...stateOf(state));

/** @param {string} text */
export const aside = (text) => text && h("span", { class: "aside" }, text);

/** @param {string} name */
export const serverLink = (name) => h("a", { href: href("server", { name }) }, name);

/** @param {{natterjack: string, git_commit: string} | null} info */
export const buildOf = (info) => (info ? `${info.natterjack} ${info.git_commit}`.trim() : UNKNOWN);

/** @type {Column<import("./types.js").Server>[]} */
export const SERVERS = [
  { title: "Server", sort: "name", cell: (s) => [serverLink(s.name), aside(s.is_meta_leader ? "meta leader" : "")] },
  { title: "State", sort: "state", cell: (s) => stateBadge(s.state) },
  { title: "Cluster", sort: "cluster", wide: true, cell: (s) => s.cluster || UNKNOWN },
  { title: "Version", sort: "version", wide: true, cell: (s) => buildOf(s.info) },
  { title: "Clients", sort: "clients", number: true, cell: (s) => count(s.info?.connections) },
  { title: "Replicas", sort: "replicas", number: true, wide: true, cell: (s) => count(s.replicas) },
  { title: "In", sort: "in_rate", number: true, wide: true, cell: (s) => rate(s.in_rate) },
  { title: "Out", sort: "out_rate", number: true, wide: true, cell: (s) => rate(s.out_rate) },
  { title: "CPU", sort: "cpu", number: true, wide: true, cell: (s) => (s.info ? `${count(s.info.cpu)} %` : UNKNOWN) },
  { title: "Memory", sort: "memory", number: true, wide: true, cell: (s) => bytes(s.info?.mem) },
  { title: "Up for", sort: "start", number: true, wide: true, cell: (s) => age(s.info?.start) },
];

const LINK_KINDS = { route: "route", gateway: "gateway", leaf: "leaf node", hub: "hub" };

/** @type {Column<import("./types.js").Link>[]} */
export const LINKS = [
  { title: "From", sort: "server", cell: (l) => l.server },
  { title: "To", sort: "remote", cell: (l) => [l.remote, aside(l.account)] },
  { title: "Kind", sort: "kind", cell: (l) => LINK_KINDS[l.kind] },
  { title: "Connections", sort: "connections", number: true, wide: true, cell: (l) => count(l.connections) },
  { title: "Round trip", number: true, wide: true, cell: (l) => l.rtt.replace(/(\.\d)\d+/, "$1") || UNKNOWN },
  { title: "Backlog", sort: "pending_bytes", number: true, wide: true, cell: (l) => bytes(l.pending_bytes) },
  { title: "Received", sort: "in_msgs", number: true, wide: true, cell: (l) => count(l.in_msgs) },
  { title: "Sent", sort: "out_msgs", number: true, wide: true, cell: (l) => count(l.out_msgs) },
];

/** The name of a bucket or an object store, without the prefix of its stream. @param {Stream} stream */
export const bucketName = (stream) => stream.name.slice(stream.name.indexOf("_") + 1);

/** @param {Stream} stream */
function replicaDots({ replicas }) {
  const label = replicas.map(({ server, state }) => `${server}: ${stateOf(state)[0]}`).join(", ");
  return h("span", { class: "dots", role: "img", "aria-label": label, title: label },
    ...replicas.map(({ state }) => h("span", { class: `dot ${stateOf(state)[1]}` })));
}

/**
 * @param {Stream["kind"]} kind
 * @returns {Column<Stream>[]}
 */
export function streamColumns(kind) {
  const [title, view] = { stream: ["Stream", ""], bucket: ["Bucket", "keys"], objects: ["Object store", "objects"] }[kind];
  /** @type {Column<Stream>} */
  const size = kind === "bucket"
    ? { title: "Keys", sort: "subjects", number: true, cell: (s) => count(s.stored?.num_subjects) }
    : { title: "Messages", sort: "messages", number: true, cell: (s) => count(s.stored?.messages) };
  return [
    { title, sort: "name", cell: (s) => [h("a", { href: streamHref(s, s.name, { view }) }, view ? bucketName(s) : s.name), aside(s.domain)] },
    { title: "Account", sort: "account_label", wide: true, cell: (s) => s.account_label },
    { title: "State", sort: "state", cell: (s) => stateBadge(s.state) },
    { title: "Replicas", sort: "replicas", wide: true, cell: replicaDots },
    { title: "Leader", sort: "leader", wide: true, cell: (s) => s.leader || UNKNOWN },
    size,
    { title: "Size", sort: "bytes", number: true, wide: true, cell: (s) => bytes(s.stored?.bytes) },
    { title: "Write rate", sort: "rate", number: true, wide: true, cell: (s) => rate(s.rate) },
    { title: "Consumers", sort: "consumers", number: true, wide: true, cell: (s) => (s.stored || s.consumers ? count(s.consumers) : UNKNOWN) },
    { title: "Last message", sort: "last", number: true, wide: true, cell: (s) => ago(s.stored?.last_ts) },
  ];
}

/** @param {Consumer} consumer */
function explanation({ state, reasons, since }) {
  if (!reasons.length) return stateBadge(state);
  return [
    badge(`${state}: ${reasonTitle(reasons[0].reason)}`, stateOf(state)[1]),
    state === "stalled" && aside(`for ${age(since)}`),
    ...reasons.map(({ text, advice }) => h("p", { class: "why" }, sentence(text), " ", h("span", { class: "muted" }, sentence(advice)))),
  ];
}

/** @param {Consumer} consumer */
function filterOf({ config }) {
  const filter = config.filter_subject ?? config.filter_subjects?.join(", ");
  return aside([config.deliver_subject && "push", filter].filter(Boolean).join(" · "));
}

/** @type {(figure: (consumer: Consumer) => number) => (consumer: Consumer) => string} */
const live = (figure) => (consumer) => count(consumer.is_live ? figure(consumer) : null);

/** @type {Column<Consumer>[]} */
export const CONSUMERS = [
  { title: "Consumer", sort: "name", cell: (c) => [h("a", { href: consumerHref(c) }, c.name), filterOf(c)] },
  { title: "Stream", sort: "stream", cell: (c) => [h("a", { href: streamHref(c, c.stream) }, c.stream), aside(c.account_label)] },
  { title: "State", sort: "state", below: true, cell: explanation },
  { title: "Server", sort: "server", wide: true, cell: (c) => c.server || UNKNOWN },
  { title: "Pending", sort: "pending", number: true, cell: live((c) => c.num_pending) },
  { title: "Unacked", sort: "unacknowledged", number: true, wide: true, cell: live((c) => c.num_ack_pending) },
  { title: "Redelivered", sort: "redelivered", number: true, wide: true, cell: live((c) => c.num_redelivered) },
  { title: "Rate", sort: "rate", number: true, wide: true, cell: (c) => rate(c.rate) },
  { title: "Last delivery", sort: "last", number: true, wide: true, cell: (c) => ago(c.delivered.last_active) },
];

export const CONSUMER_STATES = ["failing", "stalled", "offline", "unknown", "paused", "delivering", "idle"];

/** @param {Consumer} c */
export const consumerKey = (c) => JSON.stringify([c.site, c.account, c.stream, c.name]);

/** @typedef {import("./types.js").Client} Client */

/** @param {Client} c */
export const addressOf = (c) => `${c.ip.includes(":") ? `[${c.ip}]` : c.ip}:${c.port}`;

/** @param {Client} c */
export const libraryOf = (c) => [c.type !== "nats" && c.type, c.lang, c.version].filter(Boolean).join(" ");

/** @param {Client} c */
export const clientKey = (c) => `${c.server} ${c.cid}`;

/** @type {Column<Client>} */
const CLIENT = {
  title: "Client", sort: "name",
  cell: (c) => [h("a", { href: href("client", { server: c.server, cid: c.cid }) }, c.name || `#${c.cid}`), aside(libraryOf(c))],
};

/** @type {Column<Client>[]} */
export const CLOSED_CLIENTS = [
  CLIENT,
  { title: "Reason", sort: "reason", cell: (c) => c.reason },
  { title: "Server", sort: "server", wide: true, cell: (c) => c.server },
  { title: "Account", sort: "account", wide: true, cell: (c) => [c.name_tag, aside(c.authorized_user)] },
  { title: "Address", sort: "ip", wide: true, cell: addressOf },
  { title: "Closed", sort: "stop", number: true, cell: (c) => ago(c.stop) },
];

/** @type {Column<Client>[]} */
export const CLIENTS = [
  CLIENT,
  { title: "State", sort: "state", cell: (c) => [stateBadge(c.slow ? "slow" : "ok"), c.slow && h("p", { class: "why" }, sentence(c.slow.text))] },
  { title: "Server", sort: "server", cell: (c) => c.server },
  { title: "Account", sort: "account", wide: true, cell: (c) => [c.name_tag, aside(c.authorized_user)] },
  { title: "Address", sort: "ip", wide: true, cell: addressOf },
  { title: "Subscriptions", sort: "subscriptions", number: true, wide: true, cell: (c) => count(c.subscriptions) },
  { title: "Backlog", sort: "pending_bytes", number: true, wide: true, cell: (c) => bytes(c.pending_bytes) },
  { title: "Published", sort: "in_msgs", number: true, wide: true, cell: (c) => count(c.in_msgs) },
  { title: "Received", sort: "out_msgs", number: true, wide: true, cell: (c) => count(c.out_msgs) },
  { title: "Connected", sort: "start", number: true, wide: true, cell: (c) => ago(c.start) },
];

/** @param {import("./types.js").Link} l */
export const linkKey = (l) => JSON.stringify([l.server, l.kind, l.remote, l.account]);

/** @param {Stream} s */
export const streamKey = (s) => JSON.stringify([s.site, s.account, s.name]);
