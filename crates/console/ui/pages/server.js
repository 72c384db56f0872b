// The page of one server: its load, capacity, links and clients.

import { chartTile, tile } from "../chart.js";
import { CLIENTS, LINKS, buildOf, clientKey, linkKey, stateBadge } from "../columns.js";
import { facts, h } from "../dom.js";
import { age, bytes, count, exact, localTime, rate, sentence } from "../format.js";
import { table } from "../table.js";
import { answerOf, stack } from "../views.js";
import { usageTable } from "./capacity.js";

/** @param {{server: import("../types.js").Server, history: import("../types.js").History}} answer */
function summary({ server, history }) {
  const { info } = server;
  const certificates = info?.certificates ?? [];
  return [
    h("div", { class: "bar" }, h("h1", {}, server.name), stateBadge(server.state)),
    info && h("div", { class: "tiles" },
      tile("CPU", `${count(info.cpu)} %`),
      tile("Memory", bytes(info.mem)),
      chartTile("Messages from clients", history, 0, rate),
      chartTile("Messages to clients", history, 1, rate)),
    h("section", {}, facts([
      ["Problem", info ? sentence(info.health_error) : "It has sent no report."],
      ["Cluster", server.cluster],
      ["JetStream domain", info?.domain],
      ["Role", server.is_meta_leader && "meta leader"],
      ["Build", info && buildOf(info)],
      ["Up for", info && age(info.start)],
      ["Stream replicas", info && exact(server.replicas)],
      ["Subscriptions", info && exact(info.subscriptions)],
      ...certificates.map(([port, end]) => /** @type {[string, string]} */ ([`Certificate (${port})`, `expires ${localTime(end)}`])),
    ])),
  ];
}

/** @type {(params: Record<string, string>) => import("../types.js").View} */
export function serverPage({ name = "" }) {
  const fixed = { server: name };
  return stack(
    answerOf("api/server", { name }, summary),
    usageTable("Capacity", { kind: "server", name }),
    table({ endpoint: "links", noun: "links", heading: h("h2", {}, "Links"), fixed, columns: LINKS.slice(1), key: linkKey }),
    table({ endpoint: "clients", noun: "clients", heading: h("h2", {}, "Clients"), fixed, columns: CLIENTS.filter(({ sort }) => sort !== "server"), key: clientKey }));
}
