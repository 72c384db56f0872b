// The picture of the servers: clusters as boxes, with their routes, the gateways between them, and leaf nodes below.

import { get, sight } from "../api.js";
import { h, section, svg, update } from "../dom.js";
import { plural } from "../format.js";
import { stateOf } from "../sentences.js";

/** @typedef {import("../types.js").Server} Server */
/** @typedef {import("../types.js").Link} Link */
/** @typedef {{x: number, y: number}} Point */
/** @typedef {Point & {name: string, tone: string, note: string, isLabelAbove?: boolean}} Dot */
/** @typedef {Point & {name: string, dots: Dot[], isLeaf: boolean, radius: number, width: number, height: number}} Box */

const ROWS_MAX = 1000;
const LEAVES_MAX = 18;
const [ROW_WIDTH, GAP, NAME_CHARS] = [760, 36, 16];

/** @param {string} name */
const shorten = (name) => (name.length > NAME_CHARS ? `${name.slice(0, 7)}…${name.slice(-8)}` : name);

/**
 * Sorts the servers into boxes, and adds the clusters and leaf nodes that only a link names.
 * @param {Server[]} servers
 * @param {Link[]} links
 */
function group(servers, links) {
  /** @type {Map<string, Box>} */
  const boxes = new Map();
  const add = (/** @type {string} */ key, /** @type {string} */ name, isLeaf = false) => {
    const box = boxes.get(key) ?? { name, dots: [], isLeaf, x: 0, y: 0, radius: 0, width: 0, height: 0 };
    boxes.set(key, box);
    return box;
  };
  const spokes = new Set(links.filter((link) => link.kind === "hub").map((link) => link.server));
  const known = new Set(servers.map((server) => server.name));
  for (const link of links) if (link.kind === "leaf") spokes.add(link.remote);
  for (const { name, cluster, state, is_meta_leader } of servers) {
    const isAlone = !cluster || cluster === name;
    const box = add(isAlone ? `server ${name}` : `cluster ${cluster}`, isAlone ? "" : cluster);
    const [text, tone] = stateOf(state);
    box.isLeaf ||= spokes.has(name);
    box.dots.push({ name, tone, note: state === "ok" ? (is_meta_leader ? "meta leader" : "") : text, x: 0, y: 0 });
  }
  for (const { kind, remote } of links) {
    if (kind === "gateway") add(`cluster ${remote}`, remote);
    else if (kind !== "route" && !known.has(remote)) {
      known.add(remote);
      add(`server ${remote}`, "", kind === "leaf").dots.push({ name: remote, tone: "muted", note: kind === "leaf" ? "leaf node" : "hub", x: 0, y: 0 });
    }
  }
  const all = [...boxes.values()].sort((a, b) => (a.name || a.dots[0].name).localeCompare(b.name || b.dots[0].name));
  const leaves = all.filter((box) => box.isLeaf);
  return { hubs: all.filter((box) => !box.isLeaf), leaves: leaves.slice(0, LEAVES_MAX), hidden: Math.max(0, leaves.length - LEAVES_MAX) };
}

/** Places the boxes in centred rows, each tier in rows of its own, and the servers of a box on a circle. @param {Box[][]} tiers */
function layOut(tiers) {
  /** @type {Box[][]} */
  const rows = [];
  const widthOf = (/** @type {Box[]} */ row) => row.reduce((sum, box) => sum + box.width + GAP, -GAP);
  for (const tier of tiers) {
    tier.forEach((box, at) => {
      box.radius = box.dots.length > 1 ? Math.max(52, box.dots.length * 15) : 0;
      box.width = box.name ? 2 * box.radius + 116 : 96;
      box.height = box.name ? 2 * box.radius + 112 : 84;
      if (!at || widthOf([...rows[rows.length - 1], box]) > ROW_WIDTH) rows.push([]);
      rows[rows.length - 1].push(box);
    });
  }
  const width = Math.max(440, ...rows.map(widthOf)) + 8;
  let top = 4;
  for (const row of rows) {
    const height = Math.max(...row.map((box) => box.height));
    let left = (width - widthOf(row)) / 2;
    for (const box of row) {
      Object.assign(box, { x: left + box.width / 2, y: top + height / 2 });
      left += box.width + GAP;
      box.dots.forEach((dot, at) => {
        const angle = (2 * Math.PI * at) / box.dots.length - (box.dots.length === 2 ? Math.PI : Math.PI / 2);
        const down = box.radius * Math.sin(angle);
        Object.assign(dot, { x: box.x + box.radius * Math.cos(angle), y: box.y + down + (box.name ? 6 : -16), isLabelAbove: down < -1 });
      });
    }
    top += height + GAP / 2;
  }
  return { width, height: top - GAP / 2 + 4 };
}

/** @type {(boxes: Box[], links: Link[]) => SVGElement[]} One line for each pair of ends; a gateway ends at a box. */
function lines(boxes, links) {
  const places = new Map(boxes.flatMap((box) => box.dots.map((dot) => /** @type {const} */ ([dot.name, { dot, box }]))));
  const drawn = new Map();
  for (const { server, kind, remote } of links) {
    const [from, to] = kind === "gateway"
      ? [places.get(server)?.box, boxes.find((box) => box.name === remote)]
      : [places.get(server)?.dot, places.get(remote)?.dot];
    if (!from || !to) continue;
    const style = kind === "hub" ? "leaf" : kind;
    drawn.set(JSON.stringify([style, [from.name, to.name].sort()]),
      svg("line", { class: style, x1: from.x, y1: from.y, x2: to.x, y2: to.y }));
  }
  return [...drawn.values()];
}

/** @param {Box} box */
function drawBox({ name, dots, x, y, width, height }) {
  return name && svg("g", {},
    svg("rect", { x: x - width / 2, y: y - height / 2, width, height, rx: 12 }),
    svg("text", { class: "cluster", x: x - width / 2 + 12, y: y - height / 2 + 20 }, shorten(name)),
    !dots.length && svg("text", { class: "note", x, y: y + 10 }, sight.isRestricted ? "not shown" : "no reports"));
}

/** @param {Dot} dot */
function drawDot({ name, tone, note, x, y, isLabelAbove }) {
  const nameY = isLabelAbove ? y - (note ? 32 : 19) : y + 28;
  return svg("g", { class: `node ${tone}` }, svg("title", {}, name), svg("circle", { cx: x, cy: y, r: 12 }),
    tone === "bad" && svg("path", { d: `M${x - 4} ${y - 4}l8 8m0 -8l-8 8` }),
    svg("text", { x, y: nameY }, shorten(name)), note && svg("text", { class: "note", x, y: nameY + 13 }, note));
}

export function topology() {
  const card = h("div", { class: "card" });
  async function refresh() {
    const [servers, links] = await Promise.all(["servers", "links"].map((list) => get(`api/${list}`, { limit: ROWS_MAX, sort: list === "servers" ? "name" : "" })));
    const { hubs, leaves, hidden } = group(servers.rows, links.rows);
    const { width, height } = layOut([hubs, leaves]);
    const boxes = [...hubs, ...leaves];
    const all = lines(boxes, links.rows);
    const isGateway = (/** @type {SVGElement} */ line) => line.classList.contains("gateway");
    const label = `${plural(servers.total, "server")} and their links, which the Servers page lists`;
    const key = (/** @type {string} */ style, /** @type {string} */ text) => h("span", { class: style }, text);
    update(card,
      svg("svg", { class: "topology", width, height, viewBox: `0 0 ${width} ${height}`, role: "img", "aria-label": label },
        ...all.filter(isGateway), ...boxes.map(drawBox), ...all.filter((line) => !isGateway(line)),
        ...boxes.map((box) => svg("g", { class: box.name && "boxed" }, ...box.dots.map(drawDot)))),
      h("p", { class: "legend small muted" }, key("route", "route"), key("gateway", "gateway"), key("leaf", "leaf node"),
        (hidden > 0 || links.total > ROWS_MAX) && h("em", {}, "Not everything is drawn: see the table of links.")));
  }
  return { element: section("Routes, gateways and leaf nodes", card), refresh };
}
