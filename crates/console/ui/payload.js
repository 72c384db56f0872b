// Decodes, displays and saves the contents of messages.

import { field, h, input } from "./dom.js";
import { bytes, exact, localTime } from "./format.js";
import { formatted } from "./lib/json.js";

/** @typedef {import("./types.js").Message} Message */

const HEX_BYTES_MAX = 512;
const REVOKE_AFTER_MS = 60_000;

/** @param {string} base64 */
export function fromBase64(base64) {
  const text = atob(base64);
  const raw = new Uint8Array(text.length);
  for (let at = 0; at < text.length; at++) raw[at] = text.charCodeAt(at);
  return raw;
}

/** For short data only. @param {Uint8Array} raw */
export const toBase64 = (raw) => btoa(String.fromCharCode(...raw));

/** The data as text, or in hexadecimal if it is not UTF-8. @param {string} base64 */
export function readable(base64, isCut = false) {
  const raw = fromBase64(base64);
  try {
    // A preview may end within a character.
    const text = new TextDecoder("utf-8", { fatal: true }).decode(raw, { stream: isCut });
    if (!/[\0-\x08\x0e-\x1a]/.test(text)) return text;
  } catch {
    // Binary data.
  }
  const hex = [...raw.subarray(0, HEX_BYTES_MAX)].map((byte) => byte.toString(16).padStart(2, "0")).join(" ");
  return raw.length > HEX_BYTES_MAX ? `${hex} …` : hex;
}

/** @param {Message} message */
export const isCut = (message) => fromBase64(message.data).length < message.size;

/** @param {Message} message */
export const headersOf = (message) => new TextDecoder().decode(fromBase64(message.hdrs)).replace(/^NATS\/1\.0.*\r\n/, "").trim();

/** @type {(message: Message, ...controls: import("./types.js").Child[]) => HTMLElement} */
export function messageItem(message, ...controls) {
  const [headers, cut] = [headersOf(message), isCut(message)];
  const facts = `${localTime(message.time)} · ${bytes(message.size)}${cut ? ", shortened here" : ""}`;
  const reply = message.reply && `reply to ${message.reply}`;
  return h("li", { "data-key": message.seq },
    h("div", { class: "bar" }, h("span", { class: "seq" }, `#${exact(message.seq)}`), h("strong", {}, message.subject),
      h("span", { class: "muted grow" }, facts), ...controls),
    reply && h("pre", { class: "muted" }, reply),
    headers && h("pre", { class: "muted" }, headers),
    message.data && h("pre", { tabindex: 0 }, formatted(readable(message.data, cut))));
}

/**
 * The fields of a message to publish, and a function that reads them.
 * @param {import("./dom.js").Attributes} subjectAttributes
 */
export function messageFields(subjectAttributes) {
  const subject = input({ required: true, ...subjectAttributes });
  const [headers, payload] = [h("textarea", { rows: 2, placeholder: "Name: value" }), h("textarea", { rows: 6 })];
  function message() {
    const lines = headers.value.split("\n").filter((line) => line.trim());
    if (!lines.every((line) => line.includes(":"))) throw new Error("Write each header as Name: value.");
    const pairs = lines.map((line) => [line.slice(0, line.indexOf(":")).trim(), line.slice(line.indexOf(":") + 1).trim()]);
    return { subject: subject.value.trim(), headers: pairs, payload: payload.value };
  }
  return { content: [field("Subject", subject), field("Headers", headers), field("Payload", payload)], message };
}

/** Saves data as a file. Its type keeps the browser from displaying it. @type {(name: string, parts: BlobPart[]) => void} */
export function save(name, parts) {
  const url = URL.createObjectURL(new Blob(parts, { type: "application/octet-stream" }));
  h("a", { href: url, download: name }).click();
  setTimeout(() => URL.revokeObjectURL(url), REVOKE_AFTER_MS);
}
