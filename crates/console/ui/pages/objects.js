// The objects of an object store, with downloads.

import { bucketName } from "../columns.js";
import { badge, button, h } from "../dom.js";
import { UNKNOWN, ago, bytes, exact } from "../format.js";
import { call } from "../login.js";
import { fromBase64, save, toBase64 } from "../payload.js";
import { entryTable } from "./keys.js";

/** @typedef {import("../types.js").Stream} Stream */
/** @typedef {import("../types.js").Entry} Entry */
/** @typedef {{nuid: string, size: number, chunks: number, digest?: string, description?: string, deleted?: boolean, options?: {link?: object}}} Info */

/** A download is assembled in the browser's memory. */
const DOWNLOAD_BYTES_MAX = 256 * 1024 * 1024;

/** The object's description. Any client can have written it, so it may be anything. @type {(entry: Entry) => Info | undefined} */
function infoOf({ message }) {
  try {
    const info = JSON.parse(new TextDecoder().decode(fromBase64(message?.data ?? "")));
    return typeof info.size === "number" || info.options?.link ? info : undefined;
  } catch {
    return undefined;
  }
}

/** @type {(stream: Stream, name: string, info: Info) => Promise<void>} */
async function download(stream, name, { nuid, size, digest }) {
  if (size > DOWNLOAD_BYTES_MAX) throw new Error(`The console downloads up to ${bytes(DOWNLOAD_BYTES_MAX)}. Use natterjack object get.`);
  const [subject, data] = [`$O.${bucketName(stream)}.C.${nuid}`, new Uint8Array(size)];
  let filled = 0;
  for (let from = 1; from && filled < size; ) {
    const { messages, next } = await call(stream, "messages", { subject, from, whole: true });
    for (const chunk of messages) {
      if (filled + chunk.size <= size) data.set(fromBase64(chunk.data), filled);
      filled += chunk.size;
    }
    from = next;
  }
  if (filled !== size) throw new Error(`The object has ${exact(filled)} bytes instead of ${exact(size)}. It may have been replaced.`);
  // Browsers offer SHA-256 only on https and localhost.
  if (crypto.subtle && digest?.startsWith("SHA-256=")) {
    const actual = toBase64(new Uint8Array(await crypto.subtle.digest("SHA-256", data)));
    const plain = (/** @type {string} */ text) => text.replaceAll("-", "+").replaceAll("_", "/").replaceAll("=", "");
    if (plain(actual) !== plain(digest.slice("SHA-256=".length))) throw new Error("The object does not match its digest.");
  }
  save(name, [data]);
}

/** @param {Stream} stream */
export function objectBrowser(stream) {
  /** @type {(entry: Entry) => HTMLElement} */
  function control(entry) {
    const info = infoOf(entry);
    if (!info) return badge(entry.error ? "not permitted" : "unreadable", "warn");
    if (info.deleted || info.options?.link) return badge(info.deleted ? "deleted" : "link", "muted");
    return h("span", { class: "actions" }, button("Download", () => download(stream, entry.name, info).catch(objects.fail)));
  }
  const objects = entryTable(stream, {
    noun: "objects",
    subject: "$O.*.M.>",
    columns: [
      { title: "Object", cell: (entry) => entry.name },
      { title: "Description", wide: true, cell: (entry) => String(infoOf(entry)?.description || UNKNOWN) },
      { title: "Size", number: true, cell: (entry) => bytes(infoOf(entry)?.size) },
      { title: "Chunks", number: true, wide: true, cell: (entry) => exact(infoOf(entry)?.chunks) },
      { title: "Changed", number: true, wide: true, cell: (entry) => ago(entry.message?.time) },
      { title: "Actions", number: true, cell: control },
    ],
  });
  return objects.element;
}
