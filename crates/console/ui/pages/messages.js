// The message browser: pages of a stream in both directions, filtered by subject and text.

import { alertBox } from "../dialogs.js";
import { button, field, form, h, input, update } from "../dom.js";
import { exact, plural } from "../format.js";
import { action, call } from "../login.js";
import { fromBase64, isCut, messageFields, messageItem, save } from "../payload.js";
import { step } from "../table.js";

/** @typedef {import("../types.js").Stream} Stream */
/** @typedef {import("../types.js").Target} Target */
/** @typedef {import("../types.js").Message} Message */
/** @typedef {import("../types.js").Child} Child */
/** @typedef {{from?: number, backwards?: boolean, time?: string, subject?: string, contains?: string}} Position */
/** @typedef {{position: Position, messages: Message[], next: number | null, scanned: number}} Page */

export const PAGE_MESSAGES = 20;
/** Larger payloads can only be downloaded. */
const SHOWN_BYTES_MAX = 1024 * 1024;

/**
 * A list that fills a page with as many requests as it takes. The user can stop that, and let it continue.
 * @param {object} options
 * @param {string} options.noun
 * @param {(position: Position & {limit: number}) => Promise<{messages: Message[], next: number | null, scanned?: number}>} options.load
 * @param {(page: Page) => Child[]} options.paging
 * @param {(message: Message) => HTMLElement} options.item
 */
export function scanningList({ noun, load, paging, item }) {
  const [error, content] = [alertBox(), h("div")];
  const element = h("div", {}, error.element, content);
  /** @type {Page} */
  let page = { position: {}, messages: [], next: null, scanned: 0 };
  /** Identifies the scan that is running, if any. @type {object | null} */
  let running = null;

  const isIncomplete = () => page.next !== null && page.messages.length < PAGE_MESSAGES;
  function stop() {
    running = null;
    render();
  }

  function render() {
    const { position, messages, scanned } = page;
    const searched = position.contains ? ` of ${exact(scanned)} searched` : "";
    const state = isIncomplete() ? `; ${running ? "searching" : "stopped"} at sequence ${exact(page.next)}` : page.next === null ? "" : " on this page";
    update(content,
      h("div", { class: "pager" }, h("span", { class: "muted", role: "status" }, plural(messages.length, noun) + searched + state),
        Boolean(position.contains || isIncomplete()) && step(running ? "Stop" : "Continue", isIncomplete(), running ? stop : scan), ...paging(page)),
      messages.length ? h("ol", { class: "messages" }, ...messages.toSorted((a, b) => a.seq - b.seq).map(item))
        : !isIncomplete() && h("p", { class: "empty" }, `No ${noun}s here.`));
  }

  async function scan() {
    const turn = (running = {});
    error.clear();
    if (isIncomplete()) render();
    try {
      while (running === turn) {
        const position = page.next === null ? page.position : { ...page.position, time: "", from: page.next };
        const { messages, next, scanned = 0 } = await load({ ...position, limit: PAGE_MESSAGES - page.messages.length });
        if (running !== turn) return;
        page = { ...page, messages: [...page.messages, ...messages], next, scanned: page.scanned + scanned };
        if (!isIncomplete() || !element.isConnected) running = null;
        render();
      }
    } catch (failure) {
      if (running !== turn) return;
      error.show(failure);
      stop();
      if (page.next === null) update(content);
    }
  }

  /** @param {Position} position */
  function show(position) {
    page = { position, messages: [], next: null, scanned: 0 };
    return scan();
  }
  return { element, show, reload: () => show(page.position), isBusy: () => running !== null || isIncomplete(), render, fail: error.show };
}

/**
 * The buttons for the whole payload of a stored message. "Show all" completes `message`.
 * @type {(stream: Target, message: Message, list: {render: () => void, fail: (error: unknown) => void}) => Child[]}
 */
export function payloadButtons(stream, message, { render, fail }) {
  async function whole() {
    const [found] = (await call(stream, "messages", { from: message.seq, limit: 1, whole: true })).messages;
    if (found?.seq !== message.seq) throw new Error("The message has been removed.");
    return found.data;
  }
  const expand = () => whole().then((data) => (message.data = data)).then(render, fail);
  const download = () => whole().then((data) => save(`${stream.name}-${message.seq}`, [fromBase64(data)]), fail);
  return [isCut(message) && message.size <= SHOWN_BYTES_MAX && button("Show all", expand), message.size > 0 && button("Download", download)];
}

/** A list of a stream's messages. @param {() => Stream} latest */
export function messageList(latest) {
  const stream = latest();
  const remove = (/** @type {Message} */ { seq }) => ({
    title: `Delete message ${exact(seq)}`, confirm: "Delete the message", isDestructive: true,
    content: [h("p", {}, "It is erased from all replicas.")], run: () => call(stream, "delete_message", { from: seq }),
  });
  /** @type {(page: Page) => Child[]} */
  function paging({ position, messages, next }) {
    const { backwards, from = 0, time } = position;
    const start = time ? messages[0]?.seq ?? (latest().stored?.last_seq ?? 0) + 1 : from;
    const [older, newer] = backwards ? [next ?? 0, from && from + 1] : [start - 1, next ?? 0];
    const go = (/** @type {Position} */ to) => list.show({ ...position, time: "", ...to });
    return [
      step("Older", older >= (latest().stored?.first_seq || 1), () => go({ from: older, backwards: true })),
      step("Newer", newer > 0, () => go({ from: newer, backwards: false })),
    ];
  }
  /** @type {(message: Message) => HTMLElement} */
  const item = (message) =>
    messageItem(message, ...payloadButtons(stream, message, list), action(stream, "Delete", () => remove(message), list.reload));
  const list = scanningList({ noun: "message", load: (position) => call(stream, "messages", position), paging, item });
  return list;
}

/** @param {Stream} stream */
function publishDialog(stream) {
  const { content, message } = messageFields({ placeholder: stream.config.subjects[0] });
  async function run() {
    const { headers, ...rest } = message();
    // A mistyped subject must not land in another stream.
    await call(stream, "publish", { ...rest, headers: [["Nats-Expected-Stream", stream.name], ...headers] });
  }
  return { title: `Publish to ${stream.name}`, confirm: "Publish", run, content };
}

/** Opens on the sequence `params.from`, or else on the newest messages. @type {import("./stream.js").Browser} */
export function messageBrowser(stream, latest, params) {
  const list = messageList(latest);
  const from = input({ type: "number", min: 1, oninput: () => (time.value = "") });
  const time = input({ type: "datetime-local", step: 1, oninput: () => (from.value = "") });
  const [subject, contains] = [input({ placeholder: stream.config.subjects[0] ?? ">" }), input({ type: "search" })];
  const search = () => list.show({
    from: from.valueAsNumber || 1, time: time.value && new Date(time.value).toISOString(), subject: subject.value.trim(), contains: contains.value,
  });
  const showNewest = () => {
    filters.reset();
    return list.show({ backwards: true });
  };
  const filters = form(search, { class: "bar filters", "aria-label": "Find messages" },
    field("From sequence", from), field("From time", time), field("Subject", subject), field("Containing", contains),
    h("button", { type: "submit", class: "primary" }, "Find"), button("Newest", showNewest),
    action(stream, "Publish", () => publishDialog(stream), showNewest));
  from.value = params.from ?? "";
  if (from.value) search();
  else showNewest();
  return h("div", {}, filters, list.element);
}
