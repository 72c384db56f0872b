// The words for every state and finding.

import { href } from "./api.js";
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
  dead_letters: "dead letters cannot be stored",
  delayed: "redelivery delayed",
  flow_control: "flow control unanswered",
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
};

/** @param {string} reason */
export const reasonTitle = (reason) => REASONS[reason] ?? reason.replaceAll("_", " ");

/** @type {Record<string, [string, Tone]>} The states of servers, streams, replicas, consumers and clients. */
const STATES = {
  behind: ["catching up", "warn"],
  current: ["current", "good"],
  damaged: ["lost messages", "bad"],
  degraded: ["replica offline", "warn"],
  delivering: ["delivering", "good"],
  idle: ["up to date", "good"],
  leader: ["leader", "good"],
  no_leader: ["no leader", "bad"],
  offline: ["offline", "bad"],
  ok: ["healthy", "good"],
  outdated: ["older version", "warn"],
  paused: ["paused", "muted"],
  silent: ["no answer", "bad"],
  slow: ["slow", "warn"],
  source_failing: ["source failing", "warn"],
  stalled: ["stalled", "warn"],
  unhealthy: ["unhealthy", "bad"],
  unknown: ["unknown", "muted"],
  waiting: ["no leader", "warn"],
};

/** @type {(state: string) => [string, Tone]} */
export const stateOf = (state) => STATES[state] ?? [state, "muted"];

/**
 * For each problem: its tone, what to say about one and about several, and what that means.
 * @type {Record<string, [Tone, string, string, string]>}
 */
const PROBLEMS = {
  "server offline": ["bad", "is offline", "are offline", "Start it, or remove it from the cluster if it is gone for good."],
  "server silent": ["bad", "did not answer", "did not answer",
    "It is connected, but sent no report in time, so its clients and streams may be missing here. It is overloaded, or the system account does not reach it."],
  "server outdated": ["warn", "runs an older version", "run an older version",
    "It is running, but sends no report, so its clients and what only it stores are missing here. Upgrade it."],
  "server unhealthy": ["bad", "is unhealthy", "are unhealthy", ""],
  "server partial": ["warn", "sent an incomplete report", "sent an incomplete report",
    "It has more clients, streams or consumers than a report holds, or some of its streams did not answer in time."],
  "stream offline": ["bad", "is offline", "are offline", "All replicas are on offline servers. Nothing is stored or delivered until one returns."],
  "stream no_leader": ["bad", "has no leader", "have no leader", "Nothing is stored or delivered until a majority of the replicas is online."],
  "stream damaged": ["bad", "has lost messages", "have lost messages", "The server's log names the damaged files."],
  "stream unknown": ["warn", "is in an unknown state", "are in an unknown state", "Only servers that sent no report have replicas."],
  "stream degraded": ["warn", "has an offline replica", "have an offline replica", "Messages are still stored and delivered, with less redundancy."],
  "stream behind": ["warn", "has a replica that is catching up", "have a replica that is catching up", "Wait for it before you stop another server."],
  "stream source_failing": ["warn", "cannot copy from its source", "cannot copy from a source", ""],
  "consumer offline": ["bad", "is offline", "are offline", "The stream has no leader, or the consumer's own server is offline."],
  "consumer unknown": ["warn", "is in an unknown state", "are in an unknown state", "The server that delivers sent no report."],
  "client slow": ["warn", "is slow", "are slow", ""],
  "client closed": ["warn", "was closed for being slow", "were closed for being slow", ""],
};

/** @param {Finding} finding */
const isStalled = ({ subject, problem }) => subject === "consumer" && !(`consumer ${problem}` in PROBLEMS);

/**
 * Puts a finding into words. `list` is the address of the table with all its members, if there is one.
 * @param {Finding} finding
 * @returns {{tone: Tone, title: string, text: string, list?: string}}
 */
export function describe(finding) {
  const { subject, problem, count, examples } = finding;
  if (subject === "meta") {
    const text = "Streams cannot be created or changed until a majority of the servers is online.";
    return { tone: "bad", title: "the meta group has no leader", text };
  }
  const who = count === 1 ? `${subject} ${examples[0].name}` : plural(count, subject);
  if (isStalled(finding)) {
    const title = `${who} ${count === 1 ? "is" : "are"} stalled: ${reasonTitle(problem)}`;
    return { tone: "warn", title, text: "", list: href("consumers", { reason: problem }) };
  }
  const [tone, one, several, text] = PROBLEMS[`${subject} ${problem}`] ?? ["warn", problem, problem, ""];
  const list = ["closed", "partial"].includes(problem) ? undefined : href(`${subject}s`, { state: problem });
  return { tone, title: `${who} ${count === 1 ? one : several}`, text, list };
}

const HEADLINE_PARTS = 4;

/**
 * What is wrong, in one line: the most serious first, and all stalled consumers as one.
 * @param {import("./types.js").Overview} overview
 * @returns {{tone: Tone, text: string}}
 */
export function headline({ findings, totals }) {
  if (!findings.length) {
    const all = [plural(totals.servers, "server"), plural(totals.streams, "stream"), plural(totals.consumers, "consumer")];
    return { tone: "good", text: `Everything is healthy: ${all.join(", ")}.` };
  }
  const parts = findings.filter((finding) => !isStalled(finding)).map(describe);
  const stalled = findings.filter(isStalled).reduce((sum, finding) => sum + finding.count, 0);
  if (stalled) parts.push({ tone: "warn", title: `${plural(stalled, "consumer")} ${stalled === 1 ? "is" : "are"} stalled`, text: "" });
  parts.sort((a, b) => Number(b.tone === "bad") - Number(a.tone === "bad"));
  const titles = parts.map((part) => part.title);
  if (titles.length > HEADLINE_PARTS + 1) titles.push(plural(titles.splice(HEADLINE_PARTS).length, "more problem"));
  return { tone: parts[0].tone, text: capitalize(titles.join(" · ")) };
}
