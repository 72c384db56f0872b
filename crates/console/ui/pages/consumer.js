// The page of one consumer: its state, and after a login its position, blocked keys, dead letters and configuration.

import { get, href, messageOf, sight, streamHref } from "../api.js";
import { tile } from "../chart.js";
import { stateBadge } from "../columns.js";
import { alertBox, deletion } from "../dialogs.js";
import { button, facts, field, h, input, section, update } from "../dom.js";
import { ago, count, exact, localTime, rate, sentence } from "../format.js";
import { formatted } from "../lib/json.js";
import { action, afterLogin, call, editLink, outage } from "../login.js";
import { messageItem } from "../payload.js";
import { reasonTitle } from "../sentences.js";
import { grid } from "../table.js";
import { deadLetterList, redriveDialog, skipDialog } from "./dead-letters.js";
import { CONSUMER_FIELDS, summarize } from "./fields.js";

/** @typedef {import("../types.js").Stream} Stream */
/** @typedef {import("../types.js").Consumer} Consumer */
/** @typedef {import("../types.js").ConsumerInfo} Info */
/** @typedef {import("../types.js").Child} Child */

/** Each update of the details is a login, so they follow changing figures less often than the page polls. */
const DETAILS_INTERVAL_MS = 5000;

/** @type {(stream: Stream, consumer: Consumer) => Child} */
export function pauseAction(stream, { name, paused }) {
  const verb = paused ? "Resume" : "Pause";
  return action(stream, verb, () => {
    const minutes = input({ type: "number", min: 1, max: 5_000_000, value: 60, required: true });
    const until = () => new Date(Date.now() + minutes.valueAsNumber * 60_000).toISOString();
    return {
      title: `${verb} ${name}`, confirm: verb, content: [!paused && field("Minutes", minutes)],
      run: () => call(stream, "pause_consumer", { consumer: name, time: paused ? "" : until() }),
    };
  });
}

/** @type {(stream: Stream, consumer: Consumer, ondeleted?: () => unknown) => Child} */
export const deleteAction = (stream, { name }, ondeleted) => action(stream, "Delete", () => deletion({
  title: `Delete ${name}`, confirm: "Delete the consumer",
  preview: () => call(stream, "preview_delete", { consumer: name }), run: () => call(stream, "delete_consumer", { consumer: name }).then(ondeleted),
}));

/** @type {(stream: Stream, consumer: Consumer) => import("../dialogs.js").Question} */
function resetDialog(stream, { name }) {
  const from = input({ type: "number", min: 1, placeholder: "the oldest unacknowledged" });
  const send = (/** @type {string} */ op) => () => call(stream, op, { consumer: name, from: from.valueAsNumber || 0 });
  return deletion({
    title: `Reset ${name}`, confirm: "Reset the consumer", preview: send("preview_reset"), run: send("reset_consumer"),
    fields: [h("p", {}, "The consumer goes on at this sequence, and forgets its delivery counts and blocked keys."), field("From sequence", from)],
  });
}

/** @type {(stream: Stream, seq: number) => HTMLElement} */
const messageLink = (stream, seq) => h("a", { href: streamHref(stream, stream.name, { view: "messages", from: seq }) }, `message ${exact(seq)}`);

/** @type {(stream: Stream, info: Info) => HTMLElement} */
function position(stream, { delivered, ack_floor, ordering, dead_letters, delayed, ...info }) {
  const reached = (/** @type {Info["delivered"]} */ { stream_seq, last_active }) =>
    stream_seq ? `sequence ${exact(stream_seq)}${last_active ? `, ${ago(last_active)}` : ""}` : "nothing yet";
  const oldest = ordering?.first_waiting_seq;
  return facts([
    ["Stream ends at", stream.stored && `sequence ${exact(stream.stored.last_seq)}`],
    ["Delivered up to", reached(delivered)],
    ["Acknowledged up to", reached(ack_floor)],
    info.config.deliver_subject ? ["Subscriber", info.push_bound ? "yes" : "none"] : ["Waiting pulls", exact(info.num_waiting)],
    ["Paused until", info.paused && localTime(info.config.pause_until ?? "")],
    ["Locked keys", ordering && exact(ordering.keys_locked)],
    ["Waiting for a key", oldest ? h("span", {}, `${exact(ordering.waiting)}; the oldest is `, messageLink(stream, oldest)) : null],
    ["Delayed retries", delayed && exact(delayed.waiting)],
    ["Redriven, not processed", dead_letters?.redriven ? exact(dead_letters.redriven) : null],
    ["Dead letters not stored", dead_letters?.waiting ? `${exact(dead_letters.waiting)}. ${sentence(dead_letters.last_error ?? "")}` : null],
    ["Created", localTime(info.created)],
  ]);
}

/** @type {(stream: Stream, info: Info, report: (text: string) => void, ondone: () => unknown) => Child} */
function blockedKeys(stream, { name: consumer, ordering }, report, ondone) {
  const keys = ordering?.blocked_keys;
  if (!keys?.length) return null;
  const skip = (/** @type {number | "all"} */ seq) => () => skipDialog(stream, consumer, seq, report);
  const redrive = (/** @type {number} */ original) => () => redriveDialog(stream, { consumer, original }, `Redrive message ${exact(original)}`, report);
  /** @type {import("../table.js").Column<{seq: number, key: string}>[]} */
  const columns = [
    { title: "Key", cell: ({ key }) => key },
    { title: "Blocked by", cell: ({ seq }) => messageLink(stream, seq) },
    { title: "Actions", number: true, cell: ({ seq }) =>
      h("span", { class: "actions" }, action(stream, "Redrive", redrive(seq), ondone), action(stream, "Skip", skip(seq), ondone)) },
  ];
  return h("section", { "data-key": "blocked" }, h("div", { class: "bar" }, h("h2", {}, "Blocked keys"), action(stream, "Skip all", skip("all"), ondone)),
    (ordering?.blocked ?? 0) > keys.length && h("p", { class: "note" }, `The oldest ${keys.length} of ${exact(ordering?.blocked)}.`),
    grid({ caption: "Blocked keys", columns, key: ({ seq }) => String(seq) }, keys));
}

/** What needs a login. @type {(latest: () => Stream, consumer: string) => {element: HTMLElement, load: () => Promise<void>}} */
function details(latest, consumer) {
  const [error, outcome] = [alertBox(), h("p", { class: "outcome good", role: "status" })];
  const [content, below, json] = [h("div"), h("div"), h("pre", { tabindex: 0, class: "tall" })];
  const whole = h("details", { class: "whole", hidden: true }, h("summary", {}, "Whole configuration"), json);
  const report = (/** @type {string} */ text) => update(outcome, text);
  /** @type {ReturnType<typeof deadLetterList> | undefined} */
  let letters;
  /** @type {Info} */
  let info;
  let [turn, lettersState] = [0, ""];

  function reload() {
    lettersState = "";
    return load();
  }

  async function load() {
    const [own, stream] = [++turn, latest()];
    const answer = await call(stream, "consumer", { consumer }).catch((failure) => void (own === turn && error.show(failure)));
    if (own !== turn || !answer) return;
    error.clear();
    info = answer.info;
    const { oldest, oldest_error } = answer;
    update(content,
      h("div", { class: "split even" }, section("Position", position(stream, info)), section("Configuration", summarize(CONSUMER_FIELDS, answer.config))),
      (oldest || oldest_error) && section("Oldest message that is not acknowledged", oldest
        ? h("ol", { class: "messages" }, messageItem(oldest, messageLink(stream, oldest.seq)))
        : h("p", { class: "empty" }, sentence(oldest_error))),
      blockedKeys(stream, info, report, reload));
    update(json, formatted(answer.config));
    whole.hidden = false;

    const isBlocking = (/** @type {number} */ seq) => Boolean(info.ordering?.blocked_keys?.some((blocked) => blocked.seq === seq));
    if (answer.dead_letter && !letters) {
      letters = deadLetterList(stream, consumer, { isBlocking, report, ondone: reload });
      below.append(letters.element);
    }
    // Listing the dead letters can take many requests, so it is repeated only after a change, and only the user stops it.
    const state = JSON.stringify([info.dead_letters?.stored, info.dead_letters?.redriven, info.ordering?.blocked]);
    if (state === lettersState || (lettersState && letters?.isBusy())) return;
    letters?.reload();
    lettersState = state;
  }
  const bar = h("div", { class: "bar filters" }, h("div", { class: "grow" }, error.element, outcome), button("Reload", reload));
  return { element: h("div", {}, bar, content, below, whole), load };
}

/** @param {Consumer} consumer */
function figures(consumer) {
  const live = (/** @type {number | undefined} */ figure) => count(consumer.is_live ? figure : null);
  const reason = (/** @type {Consumer["reasons"][0]} */ { reason, text, advice }) =>
    h("li", { class: "warn" }, h("strong", {}, sentence(reasonTitle(reason))), " ", sentence(text), " ", h("span", { class: "muted" }, sentence(advice)));
  return [
    consumer.reasons.length > 0 && h("ul", { class: "findings reasons", "aria-label": "Why it does not deliver" }, ...consumer.reasons.map(reason)),
    h("div", { class: "tiles", "data-key": "tiles" }, tile("Pending", live(consumer.num_pending)), tile("Unacknowledged", live(consumer.num_ack_pending)),
      tile("Redelivered", live(consumer.num_redelivered)), tile("Delivery rate", rate(consumer.rate)),
      Boolean(consumer.given_up) && tile("Given up", live(consumer.given_up)), Boolean(consumer.dead_letters) && tile("Dead letters", live(consumer.dead_letters))),
  ];
}

/** @type {(params: Record<string, string>) => import("../types.js").View} */
export function consumerPage({ site, account, stream: streamName, name }) {
  const [head, body] = [h("div"), h("div", { class: "tab" })];
  /** @type {Stream} */
  let stream;
  /** @type {ReturnType<typeof details> | undefined} */
  let inner;
  let loaded = { figures: "", at: 0 };

  /** @returns {Promise<Consumer>} */
  async function find() {
    const answer = await get("api/stream", { site, account, name: streamName });
    stream = { ...answer.stream, is_shadowed: answer.is_shadowed };
    const { rows } = await get("api/consumers", { site: stream.site, account, stream: streamName, name });
    const row = rows.find((/** @type {Consumer} */ row) => row.site === stream.site && row.name === name);
    return row ?? Promise.reject(Object.assign(new Error(`The stream ${streamName} has no consumer ${name}${sight.isRestricted ? ", or it needs a login that may see it" : ""}.`), { status: 404 }));
  }

  async function refresh() {
    const consumer = await find().catch((error) => {
      if (body.firstChild && error.status !== 404) return;
      body.hidden = true;
      update(head, h("h1", {}, name), h("p", { class: "empty", role: "alert" }, messageOf(error)));
    });
    if (!consumer) return;
    const down = outage(stream) || (consumer.state === "offline" && "The server of this consumer is offline.");
    const leave = () => (location.hash = streamHref(stream, streamName));
    update(head,
      h("div", { class: "bar title" }, h("h1", {}, name), stateBadge(consumer.state),
        h("span", { class: "muted grow" }, "consumer of ", h("a", { href: streamHref(stream, streamName) }, streamName),
          ` · account ${stream.account_label}${consumer.server && ` · on ${consumer.server}`}`),
        h("span", { class: "controls" }, editLink(stream, "Edit", href("edit", { site: stream.site, account, stream: streamName, kind: "consumer", name })),
          pauseAction(stream, consumer), action(stream, "Reset", () => resetDialog(stream, consumer), () => inner?.load()), deleteAction(stream, consumer, leave))),
      ...figures(consumer), down && h("p", { class: "empty bad outage" }, down));
    body.hidden = Boolean(down);
    if (down) return;
    if (!body.firstChild) body.append(afterLogin(stream, () => (inner = details(() => stream, name)).element));
    const now = { figures: JSON.stringify({ ...consumer, rate: null, since: null }), at: Date.now() };
    if (now.figures === loaded.figures || now.at < loaded.at + DETAILS_INTERVAL_MS) return;
    loaded = now;
    inner?.load();
  }
  return { element: h("div", {}, head, body), refresh };
}
