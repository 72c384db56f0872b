// A consumer's dead letters, and the dialogs that redrive them or let their keys go on.

import { streamHref } from "../api.js";
import { h, update } from "../dom.js";
import { exact, localTime, plural, sentence } from "../format.js";
import { action, call } from "../login.js";
import { messageItem } from "../payload.js";
import { step } from "../table.js";
import { payloadButtons, scanningList } from "./messages.js";

/** @typedef {import("../types.js").Stream} Stream */
/** @typedef {import("../types.js").Message} Message */
/** @typedef {import("../dialogs.js").Question} Question */
/** @typedef {{seq: number, subject: string, time: string, deliveries: number | null, reason: string, detail: string | null}} Origin */

/** @type {Record<string, string>} */
const REASONS = { max_deliver: "max_deliver was reached", terminated: "a worker terminated it", expired: "it expired unprocessed" };

/** @type {Record<string, string>} What each answer of the consumer means, after a count. */
const OUTCOMES = {
  queued: "redriven",
  waiting: "redriven before and not processed yet",
  done: "processed before",
  original: "left, because the consumer has yet to process the original",
  refused: "refused",
};

/**
 * Redrives dead letters, with as many requests as it takes. Closing the dialog stops that.
 * @param {Stream} stream
 * @param {{consumer: string, from?: number, until?: number, original?: number}} which
 * @param {string} title
 * @param {(text: string) => void} report Gets the outcome so far.
 * @returns {Question}
 */
export function redriveDialog(stream, which, title, report) {
  const progress = h("p", { role: "status" });
  async function run() {
    /** @type {Record<string, number>} */
    const tally = {};
    let [position, refusal] = [{}, ""];
    while (progress.isConnected) {
      const answer = await call(stream, "redrive", { ...which, ...position });
      for (const state of answer.states) tally[state] = (tally[state] ?? 0) + 1;
      const parts = Object.keys(OUTCOMES).filter((state) => tally[state]).map((state) => `${plural(tally[state], "dead letter")} ${OUTCOMES[state]}`);
      refusal = answer.refusal ?? refusal;
      const text = sentence(parts.join("; ") || "No dead letter was redriven");
      update(progress, text);
      report(text);
      if (tally.full) throw new Error("The consumer takes no more until its workers have processed those that it has. Redrive again then.");
      if (answer.next === null) break;
      position = { from: answer.next, until: answer.until };
    }
    if (refusal) throw new Error(refusal);
  }
  const scope = which.from || which.original ? "" : "This covers every page of the list. ";
  const text = `${scope}Only ${which.consumer} gets the original again. A dead letter is deleted once its message is processed.`;
  return { title, confirm: "Redrive", content: [h("p", {}, text), progress], run };
}

/**
 * Unblocks the key of the message `seq`, or all keys.
 * @type {(stream: Stream, consumer: string, seq: number | "all", report: (text: string) => void) => Question}
 */
export function skipDialog(stream, consumer, seq, report) {
  async function run() {
    const { count } = await call(stream, seq === "all" ? "skip_all" : "skip", seq === "all" ? { consumer } : { consumer, from: seq });
    report(`${plural(count, "dead letter")} skipped.`);
  }
  return {
    title: seq === "all" ? "Skip all dead letters that block a key" : `Skip message ${exact(seq)}`, confirm: "Skip", isDestructive: true, run,
    content: [h("p", {}, "The later messages of the key are delivered without it. Its dead letter stays, but a redrive then comes out of order.")],
  };
}

/**
 * @param {Stream} stream
 * @param {string} consumer
 * @param {{isBlocking: (seq: number) => boolean, report: (text: string) => void, ondone: () => unknown}} page
 */
export function deadLetterList(stream, consumer, { isBlocking, report, ondone }) {
  const where = h("span", { class: "muted" });
  /** The stream that stores them. */
  let store = { ...stream };

  /** @param {import("./messages.js").Position} position */
  async function load({ from }) {
    const page = await call(stream, "dead_letters", { consumer, from });
    store = { ...stream, name: page.stream, domain: page.domain || stream.domain };
    update(where, "in ", h("a", { href: streamHref({ ...stream, site: page.domain ? "" : stream.site }, store.name) }, store.name));
    return page;
  }

  /** @type {(letter: Message & {origin?: Origin}) => HTMLElement} */
  function item(letter) {
    const { seq, subject, time, deliveries, reason, detail } = /** @type {Origin} */ (letter.origin);
    const redrive = () => redriveDialog(stream, { consumer, from: letter.seq, until: letter.seq }, `Redrive message ${exact(seq)}`, report);
    const remove = () => ({
      title: `Delete the dead letter of message ${exact(seq)}`, confirm: "Delete the dead letter", isDestructive: true,
      content: [h("p", {}, "It can then no longer be redriven. If it blocks a key, that stays blocked until you skip it.")],
      run: () => call(store, "delete_message", { from: letter.seq }),
    });
    const element = messageItem({ ...letter, seq, subject, time },
      action(stream, "Redrive", redrive, ondone), isBlocking(seq) && action(stream, "Skip", () => skipDialog(stream, consumer, seq, report), ondone),
      ...payloadButtons(store, letter, list), action(stream, "Delete", remove, ondone));
    // A message can have several dead letters.
    element.dataset.key = String(letter.seq);
    element.firstElementChild?.after(h("p", { class: "cause" },
      `Given up on ${localTime(letter.time)} after ${plural(deliveries ?? 0, "attempt")}: ${REASONS[reason] ?? reason}`, detail && ": ", detail && h("q", {}, detail)));
    return element;
  }

  /** @type {(page: import("./messages.js").Page) => HTMLElement[]} */
  const paging = ({ position, next }) =>
    [step("First", Boolean(position.from), () => list.show({})), step("Newer", next !== null, () => list.show({ from: next ?? 1 }))];
  const list = scanningList({ noun: "dead letter", load, paging, item });
  const all = action(stream, "Redrive all", () => redriveDialog(stream, { consumer }, `Redrive all dead letters of ${consumer}`, report), ondone);
  const bar = h("div", { class: "bar" }, h("h2", {}, "Dead letters ", where), all);
  return { ...list, element: h("section", {}, bar, list.element) };
}
