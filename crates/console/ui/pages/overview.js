// The first page: throughput, the grouped problems, and the picture of the servers.

import { streamHref } from "../api.js";
import { chartTile, tile } from "../chart.js";
import { h, section, update } from "../dom.js";
import { bytes, capitalize, count, exact, plural, rate, sentence } from "../format.js";
import { describe } from "../sentences.js";
import { topology } from "./topology.js";

/** @typedef {import("../types.js").Finding} Finding */

/** @type {(subject: string, example: Finding["examples"][0]) => HTMLElement} */
function exampleLink(subject, example) {
  if (!example.stream) return h("span", {}, example.name);
  const isConsumer = subject === "consumer";
  return h("a", { href: streamHref(example, example.stream, { q: isConsumer ? example.name : "" }) },
    isConsumer ? `${example.stream} › ${example.name}` : example.name);
}

/** @param {Finding} finding */
function findingItem(finding) {
  const { subject, problem, examples } = finding;
  const { tone, title, text, list } = describe(finding);
  const [first] = examples;
  const isShared = examples.every((example) => example.text === first.text);
  const detail = first.text && (isShared ? sentence(first.text) : `${first.name}: ${first.text}.`);
  const hasNames = finding.count > 1 || first.stream;
  const more = finding.count - examples.length;
  return h("li", { class: tone, "data-key": `${subject} ${problem}` },
    h("h3", {}, capitalize(title)),
    h("p", { class: "muted" }, [detail, text, sentence(first.advice)].filter(Boolean).join(" ")),
    hasNames && h("p", { class: "names" }, ...examples.map((example) => exampleLink(subject, example)),
      more > 0 && h(list ? "a" : "span", { href: list }, `and ${exact(more)} more`)));
}

/** @returns {import("../types.js").View} */
export function overviewPage() {
  const [tiles, problems, picture] = [h("div", { class: "tiles" }), h("div"), topology()];
  const element = h("div", {}, h("h1", { class: "hidden" }, "Overview"), tiles,
    h("div", { class: "split" }, section("Problems", problems), picture.element));
  return {
    element,
    refresh({ totals, history, findings }) {
      update(tiles,
        tile("Servers reporting", `${totals.reporting} of ${totals.servers}`, h("p", { class: "small muted" }, plural(totals.clients, "client"))),
        tile("Stored", bytes(totals.bytes), h("p", { class: "small muted" }, `${count(totals.messages)} messages`)),
        chartTile("Messages from clients", history, 0, rate),
        chartTile("Messages to clients", history, 1, rate),
        chartTile("Writes to streams", history, 2, rate));
      update(problems, findings.length
        ? h("ul", { class: "findings", id: "findings" }, ...findings.map(findingItem))
        : h("p", { class: "empty" }, "All servers answer, and nothing is offline, slow or stalled."));
      return picture.refresh();
    },
  };
}
