// The first page: throughput, the grouped problems, and the picture of the servers.

import { consumerHref, href, streamHref } from "../api.js";
import { chartTile, tile } from "../chart.js";
import { h, section, update } from "../dom.js";
import { bytes, capitalize, count, exact, plural, rate, sentence } from "../format.js";
import { describe, nameOf } from "../sentences.js";
import { topology } from "./topology.js";

/** @typedef {import("../types.js").Finding} Finding */

/** @type {(scope: Finding["scope"], example: Finding["examples"][0]) => HTMLElement} */
function exampleLink(scope, example) {
  const { site, account = "", stream = "" } = example;
  const name = nameOf(scope, example);
  if (scope === "stream") return h("a", { href: streamHref({ site, account }, stream) }, name);
  if (scope === "consumer") return h("a", { href: consumerHref({ site, account, stream, name }) }, `${stream} › ${name}`);
  return h("a", { href: href(scope, { name: scope === "account" ? account : name }) }, name);
}

/** @param {Finding} finding */
function findingItem(finding) {
  const { id, scope, advice, examples } = finding;
  const { tone, title } = describe(finding);
  const [first] = examples;
  const isShared = examples.every((example) => example.cause === first.cause);
  const detail = first?.cause && (isShared ? sentence(first.cause) : `${nameOf(scope, first)}: ${first.cause}.`);
  const more = finding.count - finding.hidden - examples.length;
  return h("li", { class: tone, "data-key": id },
    h("h3", {}, capitalize(title)),
    h("p", { class: "muted" }, [detail, advice].filter(Boolean).join(" ")),
    scope !== "cluster" && h("p", { class: "names" }, ...examples.map((example) => exampleLink(scope, example)),
      more > 0 && h("a", { href: href(scope === "account" ? "capacity" : `${scope}s`, { finding: id }) }, `and ${exact(more)} more`),
      finding.hidden > 0 && h("span", { class: "muted" }, `${exact(finding.hidden)} on other servers, named only after a login`)),
    id !== "incomplete" && h("p", { class: "small muted" }, `In the manual: findings.md#${id}`));
}

/** @returns {import("../types.js").View} */
export function overviewPage() {
  const [tiles, problems, picture] = [h("div", { class: "tiles" }), h("div"), topology()];
  const element = h("div", {}, h("h1", { class: "hidden" }, "Overview"), tiles,
    h("div", { class: "split" }, section("Problems", problems), picture.element));
  return {
    element,
    refresh({ totals, history, findings, is_restricted }) {
      const shown = is_restricted ? " shown" : "";
      update(tiles,
        tile("Servers reporting", `${totals.reporting} of ${totals.servers}`, h("p", { class: "small muted" }, plural(totals.clients, "client") + shown)),
        tile("Stored", bytes(totals.bytes), h("p", { class: "small muted" }, `${count(totals.messages)} messages${shown}`)),
        chartTile("Messages from clients", history, 0, rate),
        chartTile("Messages to clients", history, 1, rate),
        chartTile(`Writes to streams${shown}`, history, 2, rate));
      update(problems, findings.length
        ? h("ul", { class: "findings", id: "findings" }, ...findings.map(findingItem))
        : h("p", { class: "empty" }, `All servers${shown} answer, and none has a finding.`));
      return picture.refresh();
    },
  };
}
