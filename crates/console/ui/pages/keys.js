// The keys of a bucket, with their values and history.

import { bucketName } from "../columns.js";
import { alertBox } from "../dialogs.js";
import { badge, button, field, h, input, update } from "../dom.js";
import { UNKNOWN, ago, bytes, exact } from "../format.js";
import { action, call } from "../login.js";
import { headersOf, isCut, readable } from "../payload.js";
import { grid, pager, searchBox } from "../table.js";
import { PAGE_MESSAGES, messageList } from "./messages.js";

/** @typedef {import("../types.js").Stream} Stream */
/** @typedef {import("../types.js").Entry} Entry */

const VALUE_CHARS = 120;

/**
 * A searchable table of subjects with their last message, for keys and for objects.
 * @param {Stream} stream
 * @param {{noun: string, subject: string, columns: import("../table.js").Column<Entry>[]}} options
 * @param {...import("../types.js").Child} controls
 */
export function entryTable(stream, { noun, subject, columns }, ...controls) {
  const [error, content] = [alertBox(), h("div")];
  const fail = error.show;
  let [contains, offset, latest] = ["", 0, 0];
  async function show(at = offset) {
    const turn = ++latest;
    offset = at;
    error.clear();
    // Only so many subjects are listed at once. A pattern selects among all of them.
    const isPattern = stream.kind === "bucket" && /(^|\.)[*>](\.|$)/.test(contains);
    const filter = isPattern ? { subject: subject.slice(0, -1) + contains } : { subject, contains };
    const page = await call(stream, "latest", { ...filter, offset }).catch((failure) => void (turn === latest && fail(failure)));
    if (turn !== latest) return;
    update(content,
      page && (page.total ? grid({ caption: noun, columns, key: (entry) => entry.subject }, page.rows) : h("p", { class: "empty" }, `No ${noun} here.`)),
      page?.total > 0 && pager(page, PAGE_MESSAGES, show),
      page?.is_cut && h("p", { class: "note" }, `There are more ${noun} than the server lists at once. Keys can be searched by a pattern, such as users.>`));
  }
  const search = searchBox(`Search ${noun}`, "", (text) => {
    contains = text;
    show(0);
  });
  show();
  const bar = h("div", { class: "bar filters" }, search, button("Reload", () => show()), ...controls);
  return { element: h("div", {}, bar, error.element, content), show, fail };
}

/** @param {Entry} entry */
function value({ message, error }) {
  if (!message) return error ? badge("not permitted", "warn") : UNKNOWN;
  const marker = /^(KV-Operation|Nats-Marker-Reason): *(\w+)/m.exec(headersOf(message))?.[2];
  if (marker) return badge({ DEL: "deleted", MaxAge: "expired" }[marker] ?? "purged", "muted");
  const text = readable(message.data, isCut(message));
  return h("code", {}, text.length > VALUE_CHARS ? `${text.slice(0, VALUE_CHARS)} …` : text);
}

/** @type {import("./stream.js").Browser} */
export function keyBrowser(stream, latest) {
  const prefix = `$KV.${bucketName(stream)}.`;
  const history = h("section", { tabindex: -1 });
  function showHistory(/** @type {Entry} */ { name, subject }) {
    const list = messageList(latest);
    history.replaceChildren(h("h2", {}, `History of ${name}`), list.element);
    list.show({ subject }).then(() => history.focus());
  }
  const write = (/** @type {string} */ key, /** @type {object} */ message) => call(stream, "publish", { subject: prefix + key, ...message });
  const put = () => {
    const [key, text] = [input({ required: true, pattern: "[\\-\\/_=.a-zA-Z0-9]+" }), h("textarea", { rows: 6 })];
    return { title: "Put a value", confirm: "Put", content: [field("Key", key), field("Value", text)], run: () => write(key.value, { payload: text.value }) };
  };
  const remove = (/** @type {Entry} */ { name }) => ({
    title: `Delete ${name}`, confirm: "Delete the key", isDestructive: true,
    content: [h("p", {}, "Earlier values stay, as far as the bucket keeps a history.")], run: () => write(name, { headers: [["KV-Operation", "DEL"]] }),
  });
  /** @returns {unknown} */
  const reload = () => keys.show();
  const keys = entryTable(stream, {
    noun: "keys",
    // A mirror keeps the subjects of its origin.
    subject: stream.config.subjects.length ? `${prefix}>` : "$KV.*.>",
    columns: [
      { title: "Key", cell: (entry) => entry.name },
      { title: "Value", cell: value },
      { title: "Size", number: true, wide: true, cell: (entry) => bytes(entry.message?.size) },
      { title: "Revision", number: true, wide: true, cell: (entry) => exact(entry.message?.seq) },
      { title: "Changed", number: true, wide: true, cell: (entry) => ago(entry.message?.time) },
      { title: "Actions", number: true, cell: (entry) => h("span", { class: "actions" },
        button(`History (${entry.revisions})`, () => showHistory(entry)), action(stream, "Delete", () => remove(entry), reload)) },
    ],
  }, action(stream, "Put", put, reload));
  return h("div", {}, keys.element, history);
}
