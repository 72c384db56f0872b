// Formats numbers and times. An unknown value is a dash, never a zero.

/** @typedef {number | null | undefined} Figure */

export const UNKNOWN = "–";
const whole = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const compact = new Intl.NumberFormat("en", { notation: "compact", maximumFractionDigits: 1 });

/** The server's clock, which may differ from the browser's. */
export const clock = { now: Date.now() };

/** @param {Figure} n */
export const exact = (n) => (n == null ? UNKNOWN : whole.format(n));

/** @param {Figure} n */
export const count = (n) => (n == null || n < 1e6 ? exact(n) : compact.format(n));

/** @param {Figure} n */
export const rate = (n) => (n == null ? UNKNOWN : `${n > 0 && n < 10 ? n.toFixed(1) : count(n)}/s`);

/** @type {(n: number, noun: string) => string} */
export const plural = (n, noun) => `${exact(n)} ${noun}${n === 1 ? "" : "s"}`;

/** @param {Figure} n */
export function bytes(n) {
  if (n == null) return UNKNOWN;
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  let at = 0;
  for (; n >= 1024 && at < units.length - 1; at++) n /= 1024;
  return `${n < 10 && at > 0 ? n.toFixed(1) : whole.format(n)} ${units[at]}`;
}

/** @param {number} ms */
export function duration(ms) {
  const s = Math.max(0, Math.floor(ms / 1000));
  if (s < 60) return `${s} s`;
  if (s < 3600) return `${Math.floor(s / 60)} min`;
  if (s < 86400) return `${Math.floor(s / 3600)} h ${Math.floor((s % 3600) / 60)} min`;
  return `${Math.floor(s / 86400)} d ${Math.floor((s % 86400) / 3600)} h`;
}

/** @param {string | null | undefined} time The year 1 means never. */
export const age = (time) => (time && Date.parse(time) > 0 ? duration(clock.now - Date.parse(time)) : UNKNOWN);

/** @param {string | null | undefined} time */
export const ago = (time) => (age(time) === UNKNOWN ? UNKNOWN : `${age(time)} ago`);

/** The time in the browser's zone, such as "2025-01-31 13:00:00.250 UTC+01:00". @param {string} time */
export function localTime(time) {
  const date = new Date(time);
  if (Number.isNaN(date.getTime())) return UNKNOWN;
  const offsetMs = -date.getTimezoneOffset() * 60_000;
  const zone = offsetMs ? (offsetMs > 0 ? "+" : "-") + new Date(Math.abs(offsetMs)).toISOString().slice(11, 16) : "";
  return new Date(date.getTime() + offsetMs).toISOString().replace("T", " ").replace("Z", ` UTC${zone}`);
}

/** @param {string} text */
export const capitalize = (text) => text.charAt(0).toUpperCase() + text.slice(1);

/** @param {string} text */
export const sentence = (text) => text && capitalize(text) + (/[.!?]$/.test(text) ? "" : ".");
