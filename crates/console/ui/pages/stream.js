// The page of one stream: its figures, replicas and consumers, with tabs for its messages, keys or objects.

import { get, messageOf, streamHref } from "../api.js";
import { chartTile, tile } from "../chart.js";
import { CONSUMERS, CONSUMER_STATES, consumerKey, stateBadge } from "../columns.js";
import { field, h, input, section, update } from "../dom.js";
import { UNKNOWN, bytes, count, duration, exact, rate } from "../format.js";
import { access, action, afterLogin, call } from "../login.js";
import { grid, table } from "../table.js";
import { keyBrowser } from "./keys.js";
import { messageBrowser } from "./messages.js";
import { objectBrowser } from "./objects.js";

/** @typedef {import("../types.js").Stream} Stream */
/** @typedef {import("../types.js").Consumer} Consumer */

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
  const facts = [
    ["Description", config.description],
    ["Subjects", config.subjects.join(", ")],
    ["Storage", `${config.storage}, with ${config.retention} retention`],
    ["Limits", limits.filter(Boolean).join(", ") || "none"],
    ["Sequences", stored?.messages ? `${exact(stored.first_seq)} to ${exact(stored.last_seq)}` : UNKNOWN],
    ["Copies from", origins.map(({ name, lag, error }) => `${name} (${error?.description ?? `${count(lag)} behind`})`).join(", ")],
  ];
  return h("dl", { class: "card facts" }, ...facts.filter(([, text]) => text).flatMap(([name, text]) => [h("dt", {}, name), h("dd", {}, text)]));
}

/** @param {Stream} stream */
function streamActions(stream) {
  const purge = () => {
    const subject = input({ placeholder: "all subjects" });
    return {
      title: `Purge ${stream.name}`, confirm: "Delete the messages", isDestructive: true,
      content: [h("p", {}, "This deletes the stream's messages for good, also those that consumers have not received."), field("Only this subject", subject)],
      run: () => call(stream, "purge", { subject: subject.value.trim() }),
    };
  };
  const stepDown = () => ({
    title: `Elect another leader of ${stream.name}`, confirm: "Step down",
    content: [h("p", {}, `${stream.leader} hands the stream over. Publishers wait for a moment.`)],
    run: () => call(stream, "step_down"),
  });
  return [stream.replicas.length > 1 && action(stream, "Step down", stepDown), action(stream, "Purge", purge)];
}

/** @type {(stream: Stream, consumer: Consumer) => HTMLElement} */
function consumerActions(stream, { name, paused }) {
  const pause = () => {
    const minutes = input({ type: "number", min: 1, max: 5_000_000, value: 60, required: true });
    const until = () => new Date(Date.now() + minutes.valueAsNumber * 60_000).toISOString();
    const verb = paused ? "Resume" : "Pause";
    return {
      title: `${verb} ${name}`, confirm: verb, content: [!paused && field("Minutes", minutes)],
      run: () => call(stream, "pause_consumer", { consumer: name, time: paused ? "" : until() }),
    };
  };
  const remove = () => ({
    title: `Delete ${name}`, confirm: "Delete the consumer", isDestructive: true,
    content: [h("p", {}, "Its position is lost. With interest retention, so are the messages that only it still needs.")],
    run: () => call(stream, "delete_consumer", { consumer: name }),
  });
  return h("span", { class: "actions" }, action(stream, paused ? "Resume" : "Pause", pause), action(stream, "Delete", remove));
}

/** @typedef {{element: HTMLElement, show?: (stream: Stream, history: import("../types.js").History) => unknown}} Tab */

/** @type {(stream: Stream, search: string) => Tab} */
function summary(stream, search) {
  const [tiles, details] = [h("div", { class: "tiles" }), h("div", { class: "split even" })];
  const columns = CONSUMERS.filter((column) => column.sort !== "stream");
  if (access.actions) columns.push({ title: "Actions", number: true, wide: true, cell: (consumer) => consumerActions(stream, consumer) });
  const consumers = table({
    endpoint: "consumers", noun: "consumers", heading: h("h2", {}, "Consumers"), columns, key: consumerKey, states: CONSUMER_STATES,
    fixed: { stream: stream.name, account: stream.account, site: stream.site }, params: { q: search },
  });
  return {
    element: h("div", {}, tiles, details, consumers.element),
    show(latest, history) {
      const size = latest.stored ? bytes(latest.stored.bytes) : "no replica has reported";
      update(tiles, tile("Messages", count(latest.stored?.messages), h("p", { class: "small muted" }, size)),
        chartTile("Write rate", history, 0, rate), chartTile("Delivery rate", history, 1, rate), chartTile("Consumer backlog", history, 2, count));
      update(details, section("Replicas", grid({ caption: "Replicas", columns: REPLICAS, key: (r) => r.server }, latest.replicas)),
        section("Configuration", configuration(latest)));
      return consumers.refresh();
    },
  };
}

/** @type {[string, string, Stream["kind"] | "", (stream: Stream, latest: () => Stream) => HTMLElement][]} */
const BROWSERS = [
  ["keys", "Keys", "bucket", keyBrowser],
  ["objects", "Objects", "objects", objectBrowser],
  ["messages", "Messages", "", messageBrowser],
];

/** @type {(params: Record<string, string>) => import("../types.js").View} */
export function streamPage({ site, account, name, view, q = "" }) {
  const [head, body] = [h("div"), h("div", { class: "tab" })];
  /** @type {Tab | undefined} */
  let tab;
  /** @type {Stream} */
  let stream;
  async function refresh() {
    const answer = await get("api/stream", { site, account, name }).catch((error) => ({ error }));
    body.hidden = answer.error?.status === 404;
    if (answer.error && tab && !body.hidden) return;
    if (answer.error) return update(head, h("h1", {}, name), h("p", { class: "empty", role: "alert" }, messageOf(answer.error)));
    stream = { ...answer.stream, is_shadowed: answer.is_shadowed };
    const browsers = BROWSERS.filter(([, , kind]) => !kind || kind === stream.kind);
    const browser = browsers.find(([id]) => id === view);
    const link = (/** @type {string} */ id, /** @type {string} */ title) =>
      h("a", { href: streamHref(stream, name, { view: id }), "aria-current": id === (browser?.[0] ?? "") && "page" }, title);
    update(head,
      h("div", { class: "bar title" }, h("h1", {}, name), stateBadge(stream.state),
        h("span", { class: "muted grow" }, `account ${stream.account_label}${stream.domain && ` · domain ${stream.domain}`}`), ...streamActions(stream)),
      h("nav", { class: "tabs", "aria-label": "Views of the stream" }, link("", "Summary"), ...browsers.map(([id, title]) => link(id, title))));
    if (!tab) {
      tab = browser ? { element: afterLogin(stream, () => browser[3](stream, () => stream)) } : summary(stream, q);
      body.append(tab.element);
    }
    await tab.show?.(stream, answer.history);
  }
  return { element: h("div", {}, head, body), refresh };
}
