// The page of one server: its load, capacity, links and clients.

import { chartTile, tile } from "../chart.js";
import { CLIENTS, LINKS, buildOf, clientKey, linkKey, stateBadge } from "../columns.js";
import { facts, h, section } from "../dom.js";
import { age, bytes, count, exact, localTime, rate, sentence } from "../format.js";
import { grid, table } from "../table.js";
import { answerOf, stack } from "../views.js";
import { usageTable } from "./capacity.js";

/** @type {import("../table.js").Column<import("../types.js").TierRequests>[]} */
const TIERS = [
  { title: "Tier", cell: (t) => t.name },
  { title: "Gets", number: true, cell: (t) => count(t.gets) },
  { title: "Puts", number: true, cell: (t) => count(t.puts) },
  { title: "Deletes", number: true, wide: true, cell: (t) => count(t.deletes) },
  { title: "Lists", number: true, wide: true, cell: (t) => count(t.lists) },
  { title: "Failed", number: true, cell: (t) => count(t.failures) },
  { title: "Uploaded", number: true, wide: true, cell: (t) => bytes(t.bytes_up) },
  { title: "Downloaded", number: true, wide: true, cell: (t) => bytes(t.bytes_down) },
  { title: "Cache", number: true, wide: true, cell: (t) => bytes(t.cache_bytes) },
];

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
      ["Problem", info ? sentence(info.health_error) : server.state !== "hidden" && "It has sent no report."],
      ["Not shown", server.is_console_off ? "Its streams, clients, tiers and links, since its http_console is off."
        : (server.is_restricted || server.state === "hidden") && "Its streams, clients, tiers and links need a login that may see them."],
      ["Cluster", server.cluster],
      ["JetStream domain", info?.domain],
      ["Role", server.is_meta_leader && "meta leader"],
      ["Build", info && buildOf(info)],
      ["Up for", info && age(info.start)],
      ["Stream replicas", info && exact(server.replicas)],
      ["Subscriptions", info && exact(info.subscriptions)],
      ...certificates.map(([port, end]) => /** @type {[string, string]} */ ([`Certificate (${port})`, `expires ${localTime(end)}`])),
    ])),
    info && info.tiers.length > 0 && section("Requests to tiers", grid({ caption: "Requests to tiers", columns: TIERS, key: (t) => t.name }, info.tiers)),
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
