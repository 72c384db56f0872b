// The words for every state, and the titles of findings.

import { capitalize, plural } from "./format.js";

/** @typedef {import("./types.js").Tone} Tone */
/** @typedef {import("./types.js").Finding} Finding */

/**
 * Short titles for the reasons why a consumer is stalled. The server sends the full text and the advice with each
 * reason, so one that is missing here still shows, with its name as the title.
 * @type {Record<string, string>}
 */
const REASONS = {
  behind: "falling behind",
  dead_letters: "dead letters",
  dead_letters_stuck: "dead letters cannot be stored",
  delayed: "redelivery delayed",
  flow_control: "flow control unanswered",
  given_up: "messages given up",
  held: "held back",
  keys_locked: "keys are locked",
  look_ahead: "look-ahead limit reached",
  max_ack_pending: "too many unacknowledged",
  max_deliver: "max_deliver reached",
  no_request: "no client is pulling",
  no_subscriber: "no subscriber",
  overflow: "below the overflow threshold",
  paused: "paused",
  pinned: "pinned client is not pulling",
  request_refused: "pull requests refused",
  tier: "waiting for the tier",
};

/** @param {string} reason */
export const reasonTitle = (reason) => REASONS[reason] ?? reason.replaceAll("_", " ");

/** @type {Record<string, [string, Tone]>} The states of servers, streams, replicas, consumers and clients. */
const STATES = {
  absent: ["not connected", "muted"],
  behind: ["catching up", "warn"],
  connected: ["connected", "good"],
  current: ["current", "good"],
  damaged: ["lost messages", "bad"],
  degraded: ["replica offline", "warn"],
  delivering: ["delivering", "good"],
  failing: ["failing", "bad"],
  fenced: ["fenced", "warn"],
  hidden: ["needs a login", "muted"],
  idle: ["up to date", "good"],
  leader: ["leader", "good"],
  near_limit: ["near its limit", "warn"],
  no_leader: ["no leader", "bad"],
  offline: ["offline", "bad"],
  ok: ["healthy", "good"],
  no_report: ["no report", "warn"],
  paused: ["paused", "muted"],
  silent: ["no answer", "bad"],
  slow: ["slow", "warn"],
  refusing: ["refuses messages", "bad"],
  source_failing: ["source failing", "warn"],
  stalled: ["stalled", "warn"],
  tier_failing: ["tier problem", "bad"],
  unhealthy: ["unhealthy", "bad"],
  unknown: ["unknown", "muted"],
  waiting: ["no leader", "warn"],
};

/** @type {(state: string) => [string, Tone]} */
export const stateOf = (state) => STATES[state] ?? [state, "muted"];

/**
 * Names what a finding is about.
 * @type {(scope: Finding["scope"], example: Finding["examples"][0]) => string}
 */
export const nameOf = (scope, { server, account, account_label, stream, consumer }) =>
  ({ cluster: "", server, account: account_label ?? account, stream, consumer })[scope] ?? "";

/**
 * Puts a finding into words.
 * @param {Finding} finding
 * @returns {{tone: Tone, title: string}}
 */
export function describe({ scope, level, predicate: [one, several], count, examples: [first] }) {
  const who = scope === "cluster" ? "the cluster" : first ? `${scope} ${nameOf(scope, first)}` : plural(1, scope);
  return { tone: level === "critical" ? "bad" : "warn", title: count === 1 ? `${who} ${one}` : `${plural(count, scope)} ${several}` };
}

const HEADLINE_PARTS = 4;

/**
 * What is wrong, in one line: the most serious first.
 * @param {import("./types.js").Overview} overview
 * @returns {{tone: Tone, text: string}}
 */
export function headline({ findings, totals, is_restricted }) {
  if (!findings.length && is_restricted) return { tone: "muted", text: `No findings on the ${plural(totals.reporting, "server")} shown.` };
  if (!findings.length) {
    const all = [plural(totals.servers, "server"), plural(totals.streams, "stream"), plural(totals.consumers, "consumer")];
    return { tone: "good", text: `Everything is healthy: ${all.join(", ")}.` };
  }
  const parts = findings.map(describe);
  parts.sort((a, b) => Number(b.tone === "bad") - Number(a.tone === "bad"));
  const titles = parts.map((part) => part.title);
  if (titles.length > HEADLINE_PARTS + 1) titles.push(plural(titles.splice(HEADLINE_PARTS).length, "more problem"));
  return { tone: parts[0].tone, text: capitalize(titles.join(" · ")) };
}
