// The page of one stream: its figures, replicas and consumers, with tabs for its messages, keys or objects.

import { get, href, messageOf, streamHref } from "../api.js";
import { chartTile, tile } from "../chart.js";
import { CONSUMERS, CONSUMER_STATES, consumerKey, stateBadge } from "../columns.js";
import { alertBox, deletion } from "../dialogs.js";
import { facts, field, h, input, section, update } from "../dom.js";
import { UNKNOWN, ago, bytes, count, duration, exact, plural, rate, sentence } from "../format.js";
import { formatted } from "../lib/json.js";
import { access, action, afterLogin, call, editLink, outage } from "../login.js";
import { grid, table } from "../table.js";
import { deleteAction, pauseAction } from "./consumer.js";
import { KINDS, summarize } from "./fields.js";
import { keyBrowser } from "./keys.js";
import { follower } from "./live.js";
import { messageBrowser } from "./messages.js";
import { objectBrowser } from "./objects.js";

/** @typedef {import("../types.js").Stream} Stream */
/** @typedef {(stream: Stream, latest: () => Stream, params: Record<string, string>) => HTMLElement} Browser A tab that needs a login. */

/** @type {import("../table.js").Column<import("../types.js").Replica>[]} */
const REPLICAS = [
  { title: "Server", cell: (r) => r.server },
  { title: "State", cell: (r) => stateBadge(r.state) },
  { title: "Lag (entries)", number: true, cell: (r) => (r.state === "leader" ? "0" : exact(r.lag)) },
  { title: "Last sequence", number: true, wide: true, cell: (r) => exact(r.last_seq) },
];

/** @param {Stream} stream */
function configuration({ config, stored, origins }) {
  const limits = [
    config.max_msgs > 0 && `${count(config.max_msgs)} messages`,
    config.max_msgs_per_subject > 0 && `${count(config.max_msgs_per_subject)} per subject`,
    config.max_bytes > 0 && bytes(config.max_bytes),
    config.max_age > 0 && duration(config.max_age / 1e6),
  ];
  return facts([
    ["Description", config.description],
    ["Subjects", config.subjects.join(", ")],
    ["Storage", `${config.storage}, with ${config.retention} retention`],
    ["Limits", limits.filter(Boolean).join(", ") || "none"],
    ["Sequences", stored?.messages ? `${exact(stored.first_seq)} to ${exact(stored.last_seq)}` : UNKNOWN],
    ["Copies from", origins.map(({ name, lag, error }) => `${name} (${error?.description ?? `${count(lag)} behind`})`).join(", ")],
  ]);
}

/** @param {import("../types.js").Tier} tier */
const tierFacts = (tier) => facts([
  ["Tier", tier.tier],
  ["State", stateBadge(tier.state)],
  ["Problem", sentence(tier.error)],
  ["Activity", tier.activity],
  ["Lost", tier.lost > 0 && plural(tier.lost, "message")],
  ["Saved", ago(tier.saved_time) === UNKNOWN ? "not yet" : `up to sequence ${exact(tier.saved_seq)}, as of ${ago(tier.saved_time)}`],
  ["Oldest unsaved change", tier.unsaved_age > 0 ? `${duration(tier.unsaved_age / 1e6)} ago` : "none"],
  ["In the bucket", `${bytes(tier.remote_bytes)} in ${plural(tier.pieces, "piece")}`],
  ["On the leader's disk", bytes(tier.local_bytes)],
]);

/** @type {Browser} */
function wholeConfiguration(stream) {
  const [error, content] = [alertBox(), h("div", { class: "split even" })];
  const show = (/** @type {{config: string}} */ { config }) => update(content,
    section("Settings", summarize(KINDS[stream.kind].fields, config)),
    section("Whole configuration", h("pre", { tabindex: 0, class: "tall" }, formatted(config))));
  call(stream, "config").then(show, error.show);
  return h("div", {}, error.element, content);
}

/** @type {(stream: Stream, kind: string) => string} */
const editorHref = ({ site, account, name }, kind) => href("edit", { site, account, stream: name, kind });

/** @param {Stream} stream */
function streamActions(stream) {
  const purge = () => {
    const subject = input({ placeholder: "all subjects" });
    const send = (/** @type {string} */ op) => () => call(stream, op, { subject: subject.value.trim() });
    return deletion({
      title: `Purge ${stream.name}`, confirm: "Delete the messages", fields: [field("Only this subject", subject)],
      preview: send("preview_purge"), run: send("purge"),
    });
  };
  const remove = () => deletion({
    title: `Delete ${stream.name}`, confirm: `Delete the ${KINDS[stream.kind].noun}`,
    preview: () => call(stream, "preview_delete"), run: () => call(stream, "delete_stream").then(() => (location.hash = href("streams"))),
  });
  const stepDown = () => ({
    title: `Elect another leader of ${stream.name}`, confirm: "Step down",
    content: [h("p", {}, `${stream.leader} hands the stream over. Publishers wait for a moment.`)],
    run: () => call(stream, "step_down"),
  });
  return h("span", { class: "controls" }, editLink(stream, "Edit", editorHref(stream, stream.kind)),
    stream.replicas.length > 1 && action(stream, "Step down", stepDown), action(stream, "Purge", purge), action(stream, "Delete", remove));
}

/** @typedef {{element: HTMLElement, show?: (stream: Stream, history: import("../types.js").History) => unknown}} Tab */

/** @type {(stream: Stream, search: string) => Tab} */
function summary(stream, search) {
  const [tiles, details] = [h("div", { class: "tiles" }), h("div", { class: "split even" })];
  const columns = CONSUMERS.filter((column) => column.sort !== "stream");
  const actions = (/** @type {import("../types.js").Consumer} */ consumer) =>
    h("span", { class: "actions" }, pauseAction(current, consumer), deleteAction(current, consumer));
  if (access.actions) columns.push({ title: "Actions", number: true, wide: true, cell: actions });
  const control = h("span", { class: "controls" });
  let current = stream;
  const consumers = table({
    endpoint: "consumers", noun: "consumers", heading: h("h2", {}, "Consumers"), control, columns, key: consumerKey, states: CONSUMER_STATES,
    fixed: { stream: stream.name, account: stream.account, site: stream.site }, params: { q: search },
  });
  return {
    element: h("div", {}, tiles, details, consumers.element),
    show(latest, history) {
      current = latest;
      update(control, editLink(latest, "New consumer", editorHref(latest, "consumer")));
      const size = latest.stored ? bytes(latest.stored.bytes) : "no replica has reported";
      update(tiles, tile("Messages", count(latest.stored?.messages), h("p", { class: "small muted" }, size)),
        chartTile("Write rate", history, 0, rate), chartTile("Delivery rate", history, 1, rate), chartTile("Consumer backlog", history, 2, count));
      update(details, section("Replicas", grid({ caption: "Replicas", columns: REPLICAS, key: (r) => r.server }, latest.replicas)),
        section("Configuration", configuration(latest)), latest.tier && section("Tiered storage", tierFacts(latest.tier)));
      return consumers.refresh();
    },
  };
}

/** @type {[string, string, Stream["kind"] | "", Browser][]} */
const BROWSERS = [
  ["keys", "Keys", "bucket", keyBrowser],
  ["objects", "Objects", "objects", objectBrowser],
  ["messages", "Messages", "", messageBrowser],
  ["live", "Live", "", (stream) => follower(stream, stream.config.subjects[0] ?? "")],
  ["config", "Configuration", "", wholeConfiguration],
];

/** @type {(params: Record<string, string>) => import("../types.js").View} */
export function streamPage(params) {
  const { site, account, name, view, q = "" } = params;
  const [head, body] = [h("div"), h("div", { class: "tab" })];
  /** @type {Tab | undefined} */
  let tab;
  /** @type {Stream} */
  let stream;
  async function refresh() {
    const answer = await get("api/stream", { site, account, name }).catch((error) => ({ error }));
    body.hidden = answer.error?.status === 404;
    if (answer.error && tab && !body.hidden) return;
    if (answer.error) {
      const hint = body.hidden && " A new one appears within a few seconds.";
      return update(head, h("h1", {}, name), h("p", { class: "empty", role: "alert" }, messageOf(answer.error), hint));
    }
    stream = { ...answer.stream, is_shadowed: answer.is_shadowed };
    const browsers = BROWSERS.filter(([, , kind]) => !kind || kind === stream.kind);
    const browser = browsers.find(([id]) => id === view);
    const link = (/** @type {string} */ id, /** @type {string} */ title) =>
      h("a", { href: streamHref(stream, name, { view: id }), "aria-current": id === (browser?.[0] ?? "") && "page" }, title);
    const down = browser && outage(stream);
    update(head,
      h("div", { class: "bar title" }, h("h1", {}, name), stateBadge(stream.state),
        h("span", { class: "muted grow" }, `account ${stream.account_label}${stream.domain && ` · domain ${stream.domain}`}`), streamActions(stream)),
      h("nav", { class: "tabs", "aria-label": "Views of the stream" }, link("", "Summary"), ...browsers.map(([id, title]) => link(id, title))),
      down && h("p", { class: "empty bad outage" }, down));
    body.hidden = Boolean(down);
    if (down) return;
    if (!tab) {
      tab = browser ? { element: afterLogin(stream, () => browser[3](stream, () => stream, params)) } : summary(stream, q);
      body.append(tab.element);
    }
    await tab.show?.(stream, answer.history);
  }
  return { element: h("div", {}, head, body), refresh };
}
