// The message browser: pages of a stream from a sequence or a time, filtered by subject and text.

import { messageOf } from "../api.js";
import { button, field, form, h, input, update } from "../dom.js";
import { exact, plural, sentence } from "../format.js";
import { action, call } from "../login.js";
import { fromBase64, messageItem, save } from "../payload.js";
import { step } from "../table.js";

/** @typedef {import("../types.js").Stream} Stream */
/** @typedef {import("../types.js").Message} Message */
/** @typedef {{from?: number, time?: string, subject?: string, contains?: string}} Position */

export const PAGE_MESSAGES = 20;

/** @type {(stream: Stream, message: Message) => Promise<void>} */
async function download(stream, { seq }) {
  const [whole] = (await call(stream, "messages", { from: seq, limit: 1, whole: true })).messages;
  if (whole?.seq !== seq) throw new Error("The message has been removed.");
  save(`${stream.name}-${seq}`, [fromBase64(whole.data)]);
}

/** A list of messages with its paging. The API reads forwards only, so earlier pages are remembered. @param {Stream} stream */
export function messageList(stream) {
  const [error, content] = [h("p", { class: "error", role: "alert" }), h("div")];
  const fail = (/** @type {unknown} */ failure) => void (error.textContent = sentence(messageOf(failure)));
  let latest = 0;

  /** @type {(position: Position, earlier?: Position[]) => Promise<void>} */
  async function show(position, earlier = []) {
    const turn = ++latest;
    error.textContent = "";
    const page = await call(stream, "messages", position).catch((failure) => void (turn === latest && fail(failure)));
    if (turn !== latest) return;
    if (!page) return update(content);
    /** @type {{messages: Message[], next: number | null, scanned: number}} */
    const { messages, next, scanned } = page;
    const first = messages[0]?.seq ?? position.from ?? 1;
    const canGoBack = !position.subject && !position.contains && first > (stream.stored?.first_seq ?? 1);
    const back = earlier.at(-1) ?? (canGoBack && { from: Math.max(1, first - PAGE_MESSAGES) });
    const remove = (/** @type {Message} */ { seq }) => ({
      title: `Delete message ${exact(seq)}`, confirm: "Delete the message", isDestructive: true,
      content: [h("p", {}, "It is erased from all replicas.")], run: () => call(stream, "delete_message", { from: seq }),
    });
    const item = (/** @type {Message} */ message) => messageItem(message,
      message.size > 0 && button("Download", () => download(stream, message).catch(fail)),
      action(stream, "Delete", () => remove(message), () => show(position, earlier)));
    const searched = position.contains ? ` of ${exact(scanned)} searched${next ? "; Newer searches on" : ""}` : "";
    update(content,
      h("div", { class: "pager" }, h("span", { class: "muted", role: "status" }, plural(messages.length, "message") + searched),
        step("Older", Boolean(back), () => back && show(back, earlier.slice(0, -1))),
        step("Newer", next !== null, () => show({ ...position, time: "", from: next ?? 1 }, [...earlier, position]))),
      messages.length ? h("ol", { class: "messages" }, ...messages.map(item)) : h("p", { class: "empty" }, "No messages here."));
  }
  return { element: h("div", {}, error, content), show };
}

/** @type {(stream: Stream, onstored: (seq: number) => unknown) => Parameters<typeof import("../dialogs.js").ask>[0]} */
function publishDialog(stream, onstored) {
  const subject = input({ required: true, placeholder: stream.config.subjects[0] });
  const [headers, payload] = [h("textarea", { rows: 2, placeholder: "Name: value" }), h("textarea", { rows: 6 })];
  async function run() {
    const lines = headers.value.split("\n").filter((line) => line.trim());
    if (!lines.every((line) => line.includes(":"))) throw new Error("Write each header as Name: value.");
    const pairs = lines.map((line) => [line.slice(0, line.indexOf(":")).trim(), line.slice(line.indexOf(":") + 1).trim()]);
    // A mistyped subject must not land in another stream.
    const all = Object.fromEntries([["Nats-Expected-Stream", stream.name], ...pairs]);
    onstored((await call(stream, "publish", { subject: subject.value.trim(), headers: all, payload: payload.value })).seq);
  }
  return { title: `Publish to ${stream.name}`, confirm: "Publish", run, content: [field("Subject", subject), field("Headers", headers), field("Payload", payload)] };
}

/** @type {(stream: Stream, latest: () => Stream) => HTMLElement} */
export function messageBrowser(stream, latest) {
  const list = messageList(stream);
  const from = input({ type: "number", min: 1, oninput: () => (time.value = "") });
  const time = input({ type: "datetime-local", step: 1, oninput: () => (from.value = "") });
  const [subject, contains] = [input({ placeholder: stream.config.subjects[0] ?? ">" }), input({ type: "search" })];
  const search = () => list.show({
    from: from.valueAsNumber || 1, time: time.value && new Date(time.value).toISOString(), subject: subject.value.trim(), contains: contains.value,
  });
  const showNewest = (last = latest().stored?.last_seq ?? 0) => {
    filters.reset();
    return list.show({ from: Math.max(1, last - PAGE_MESSAGES + 1) });
  };
  const filters = form(search, { class: "bar filters", "aria-label": "Find messages" },
    field("From sequence", from), field("From time", time), field("Subject", subject), field("Containing", contains),
    h("button", { type: "submit", class: "primary" }, "Find"), button("Newest", () => showNewest()),
    action(stream, "Publish", () => publishDialog(stream, showNewest)));
  showNewest();
  return h("div", {}, filters, list.element);
}
