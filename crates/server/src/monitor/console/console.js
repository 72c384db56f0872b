// The console: asks the monitoring pages every few seconds and shows what they say. Keeps elements from one answer to the next, so
// that focus and open rows stay where they are. Passwords live in this page's memory only.
"use strict";

const PERIOD_MS = 3000;
const ROWS_MAX = 200;
const SAMPLES_MAX = 40;
const MESSAGES_PER_PAGE = 20;

const $ = (id) => document.getElementById(id);

// ---- Numbers and times as people read them.

const whole = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const short = new Intl.NumberFormat("en", { notation: "compact", maximumFractionDigits: 1 });
const count = (n) => (Math.abs(n) < 100000 ? whole.format(n) : short.format(n));

function bytes(n) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  let at = 0;
  for (; n >= 1024 && at < units.length - 1; at++) n /= 1024;
  return `${n < 10 && at > 0 ? n.toFixed(1) : whole.format(n)} ${units[at]}`;
}

function span(ms) {
  const s = Math.max(0, Math.floor(ms / 1000));
  if (s < 60) return `${s} s`;
  if (s < 3600) return `${Math.floor(s / 60)} min`;
  if (s < 86400) return `${Math.floor(s / 3600)} h ${Math.floor((s % 3600) / 60)} min`;
  return `${Math.floor(s / 86400)} d ${Math.floor((s % 86400) / 3600)} h`;
}

const perSecond = (n) => `${n > 0 && n < 10 ? n.toFixed(1) : count(n)}/s`;
const limit = (n, show = count) => (n > 0 ? show(n) : "none");

// ---- Elements.

function put(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

function make(tag, attributes = {}, ...children) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (name === "onclick") element.addEventListener("click", value);
    else if (value !== false && value !== undefined) element.setAttribute(name, value === true ? "" : value);
  }
  element.append(...children);
  return element;
}

// Brings the children of `parent` in line with `items`, reusing the element of each key.
function keep(parent, items, keyOf, create, update) {
  const old = new Map([...parent.children].map((child) => [child.dataset.key, child]));
  let place = parent.firstElementChild;
  for (const item of items) {
    const key = keyOf(item);
    let element = old.get(key);
    if (!element) {
      element = create(item);
      element.dataset.key = key;
    }
    old.delete(key);
    if (element === place) place = place.nextElementSibling;
    else parent.insertBefore(element, place);
    update(element, item);
  }
  for (const gone of old.values()) gone.remove();
}

function facts(list, pairs) {
  keep(list, pairs.filter(([, text]) => text !== "" && text !== undefined), ([name]) => name,
    ([name]) => make("div", {}, make("dt", {}, name), make("dd")),
    (element, [, text]) => put(element.lastChild, String(text)));
}

// ---- Tables whose rows open. A column is { name, text, value?, number?, wide?, tone? }; the first names the row.

function Table(parent, { caption, columns, key, details, action, empty }) {
  let rows = [];
  let order = { column: null, down: true };
  const open = new Set();
  const heads = columns.map((column) => {
    const head = make("th", { scope: "col", class: classes(column) });
    if (!column.value) head.append(column.name);
    else {
      head.append(make("button", { type: "button", onclick: () => {
        order = { column, down: order.column === column ? !order.down : Boolean(column.number) };
        show();
      } }, column.name));
    }
    return head;
  });
  const body = make("tbody");
  const sheet = make("div", { class: "sheet" }, make("table", {},
    make("caption", { class: "hidden" }, caption), make("thead", {}, make("tr", {}, ...heads)), body));
  const note = make("p", { class: "note" });
  parent.append(sheet, note);

  function classes(column, row) {
    const tone = row && column.tone ? column.tone(row) : "";
    return [column.number && "number", column.wide && "wide", tone].filter(Boolean).join(" ");
  }

  function create(item) {
    if (item.open) {
      const cell = make("td", { class: "detail", colspan: columns.length, id: item.id }, make("dl", { class: "facts" }));
      if (action) cell.append(make("button", { type: "button" }));
      return make("tr", {}, cell);
    }
    const toggle = make("button", { type: "button", class: "more", "aria-expanded": "false", onclick: () => {
      if (!open.delete(item.key)) open.add(item.key);
      show();
    } });
    const cells = columns.slice(1).map(() => make("td"));
    return make("tr", {}, make("th", { scope: "row" }, toggle, make("div", { class: "muted" })), ...cells);
  }

  function update(element, item) {
    const { row } = item;
    if (item.open) {
      const [list, button] = element.firstChild.children;
      facts(list, details(row));
      if (button) {
        const act = action(row);
        button.hidden = !act;
        if (act) { put(button, act.name); button.onclick = act.run; }
      }
      return;
    }
    const [toggle, second] = element.firstChild.children;
    put(toggle, columns[0].text(row));
    put(second, columns[0].second(row));
    toggle.setAttribute("aria-expanded", String(open.has(item.key)));
    if (open.has(item.key)) toggle.setAttribute("aria-controls", item.id);
    else toggle.removeAttribute("aria-controls");
    columns.slice(1).forEach((column, at) => {
      const cell = element.children[at + 1];
      cell.className = classes(column, row);
      put(cell, column.text(row));
    });
  }

  function show() {
    const { column, down } = order;
    heads.forEach((head, at) => {
      if (columns[at] === column) head.setAttribute("aria-sort", down ? "descending" : "ascending");
      else head.removeAttribute("aria-sort");
    });
    const sorted = [...rows];
    if (column) {
      const compare = (a, b) => (typeof a === "number" ? a - b : String(a).localeCompare(String(b)));
      sorted.sort((a, b) => compare(column.value(a), column.value(b)) * (down ? -1 : 1));
    }
    const items = [];
    for (const row of sorted.slice(0, ROWS_MAX)) {
      const own = key(row);
      const id = `row-${own.replace(/[^A-Za-z0-9_-]/g, (c) => `.${c.codePointAt(0)}.`)}`;
      items.push({ key: own, id, row });
      if (open.has(own)) items.push({ key: own, id, row, open: true });
    }
    keep(body, items, (item) => (item.open ? "+" : "") + item.key, create, update);
    sheet.hidden = rows.length === 0;
    put(note, rows.length === 0 ? empty : rows.length > ROWS_MAX
      ? `${ROWS_MAX} of ${count(rows.length)} are shown: filter or sort to see others.` : "");
    note.hidden = note.textContent === "";
  }

  return { show(fresh) { rows = fresh; show(); } };
}

// ---- What the pages say.

async function read(path) {
  const answer = await fetch(path, { cache: "no-store" });
  // A server that is unwell says so with a status of its own.
  if (!answer.ok && !path.startsWith("healthz")) throw new Error(`${path}: ${answer.status}`);
  return answer.json();
}

let before = null;
const history = { in: [], out: [], write: [], clients: [], cpu: [] };

function rate(now, then, seconds) {
  return then === undefined || seconds <= 0 ? 0 : Math.max(0, now - then) / seconds;
}

function gather(jsz) {
  const streams = [], consumers = [];
  for (const account of jsz.account_details ?? []) {
    for (const stream of account.stream_detail ?? []) {
      const key = `${account.name} ${stream.name}`;
      const row = { ...stream, account: account.name, key };
      streams.push(row);
      for (const consumer of stream.consumer_detail ?? []) {
        consumers.push({ ...consumer, account: account.name, key: `${key} ${consumer.name}` });
      }
    }
  }
  return { streams, consumers };
}

function sample(varz, streams) {
  const now = { at: performance.now(), varz, last: new Map(streams.map((s) => [s.key, s.state.last_seq])) };
  const seconds = before ? (now.at - before.at) / 1000 : 0;
  const of = (name) => rate(varz[name], before?.varz[name], seconds);
  for (const stream of streams) stream.rate = rate(stream.state.last_seq, before?.last.get(stream.key), seconds);
  const written = streams.reduce((sum, stream) => sum + stream.rate, 0);
  const rates = { in: of("in_msgs"), out: of("out_msgs"), inBytes: of("in_bytes"), outBytes: of("out_bytes"), write: written,
    clients: varz.connections, cpu: varz.cpu };
  if (before) {
    for (const name of Object.keys(history)) {
      history[name].push(rates[name]);
      if (history[name].length > SAMPLES_MAX) history[name].shift();
    }
  }
  before = now;
  return rates;
}

function line(values) {
  const most = Math.max(1, ...values);
  const first = SAMPLES_MAX - values.length;
  return values.map((value, at) => `${first + at},${(23 - (value / most) * 21).toFixed(1)}`).join(" ");
}

function showTiles(varz, jsz, rates) {
  const tiles = [
    ["Received", perSecond(rates.in), `${bytes(rates.inBytes)}/s`, history.in],
    ["Sent", perSecond(rates.out), `${bytes(rates.outBytes)}/s`, history.out],
  ];
  if (!jsz.disabled) {
    tiles.push(["Stored", perSecond(rates.write), `${bytes(jsz.storage + jsz.memory)} in ${count(jsz.messages)} messages`, history.write]);
  }
  tiles.push(["Clients", count(varz.connections), `${count(varz.subscriptions)} subscriptions`, history.clients]);
  tiles.push(["Processor", `${whole.format(varz.cpu)} %`, `of ${varz.cores} cores, ${bytes(varz.mem)} memory`, history.cpu]);
  keep($("tiles"), tiles, ([name]) => name, ([name]) => {
    const chart = document.createElementNS("http://www.w3.org/2000/svg", "svg");
    chart.setAttribute("viewBox", `0 0 ${SAMPLES_MAX - 1} 24`);
    chart.setAttribute("preserveAspectRatio", "none");
    chart.append(document.createElementNS("http://www.w3.org/2000/svg", "polyline"));
    return make("div", {}, make("dt", {}, name), make("dd", { class: "value" }), make("dd", { class: "rest" }),
      make("dd", { "aria-hidden": "true" }, chart));
  }, (tile, [, value, rest, values]) => {
    put(tile.children[1], value);
    put(tile.children[2], rest);
    tile.querySelector("polyline").setAttribute("points", line(values));
  });
}

// ---- Who is slow or stalled.

function troublesOf(health, slowz, servers, streams) {
  const now = Date.parse(slowz.now);
  const since = (time) => span(now - Date.parse(time));
  const found = [];
  if (health.status !== "ok") {
    found.push({ key: "health", bad: true, title: "The server is not healthy", waits: "", text: health.error ?? health.status,
      advice: "The log says more." });
  }
  for (const server of servers.filter((s) => s.state === "offline")) {
    found.push({ key: server.key, bad: true, title: `Server ${server.name} is offline`, waits: "",
      text: "streams with a replica there have one copy less", advice: "start it, or take it out of the cluster" });
  }
  for (const stream of streams.filter((s) => !s.cluster?.leader)) {
    found.push({ key: `stream ${stream.key}`, bad: true, title: `Stream ${stream.name} has no leader`, waits: "",
      text: "it takes and delivers no messages", advice: "start the servers of its replicas: most of them must be there" });
  }
  for (const c of slowz.clients) {
    found.push({ key: `client ${c.cid}`, title: `${c.kind} ${c.name || c.cid} at ${c.ip}`,
      waits: `${bytes(c.pending_bytes)} wait, for ${since(c.since)}`, text: c.text, advice: c.advice });
  }
  for (const c of slowz.consumers) {
    found.push({ key: `consumer ${c.account} ${c.stream} ${c.consumer}`, title: `Consumer ${c.consumer} of ${c.stream}`,
      waits: `${count(c.pending_messages)} ${c.pending_messages === 1 ? "message waits" : "messages wait"}, for ${since(c.since)}`,
      text: c.reasons.map((r) => r.text).join("; "), advice: c.reasons[0]?.advice ?? "" });
  }
  for (const c of slowz.closed_clients) {
    // Older ones are on /slowz.
    if (now - Date.parse(c.stop) > 3600000) continue;
    found.push({ key: `closed ${c.cid}`, bad: true, title: `${c.kind} ${c.name || c.cid} at ${c.ip}`,
      waits: `closed ${since(c.stop)} ago`, text: c.reason, advice: c.advice });
  }
  return found;
}

const sentence = (text) => (text ? text[0].toUpperCase() + text.slice(1) + (/[.!?]$/.test(text) ? "" : ".") : "");

function showTroubles(troubles) {
  $("calm").hidden = troubles.length > 0;
  put($("attention-count"), String(troubles.length));
  $("attention-count").classList.toggle("bad", troubles.length > 0);
  keep($("troubles"), troubles.slice(0, ROWS_MAX), (trouble) => trouble.key, () => make("li", {},
    make("div", {}, make("strong"), make("div", { class: "muted" })),
    make("div", {}, make("div"), make("div", { class: "advice" }))),
  (item, trouble) => {
    item.classList.toggle("bad", Boolean(trouble.bad));
    const [[title, waits], [text, advice]] = [...item.children].map((half) => half.children);
    put(title, trouble.title);
    put(waits, trouble.waits);
    put(text, sentence(trouble.text));
    put(advice, sentence(trouble.advice));
  });
}

// ---- Tables.

const streamsTable = Table($("streams-table"), {
  caption: "Streams of this server",
  key: (s) => s.key,
  empty: "There are no streams to show.",
  columns: [
    { name: "Stream", text: (s) => s.name, second: (s) => s.account, value: (s) => s.name },
    { name: "Messages", number: true, text: (s) => count(s.state.messages), value: (s) => s.state.messages },
    { name: "Size", number: true, wide: true, text: (s) => bytes(s.state.bytes), value: (s) => s.state.bytes },
    { name: "Stored", number: true, text: (s) => perSecond(s.rate), value: (s) => s.rate },
    { name: "Consumers", number: true, wide: true, text: (s) => count(s.state.consumer_count), value: (s) => s.state.consumer_count },
    { name: "Leader", wide: true, text: (s) => s.cluster?.leader || "none", value: (s) => s.cluster?.leader ?? "",
      tone: (s) => (s.cluster?.leader ? "" : "bad") },
    { name: "Last message", wide: true, text: (s) => (s.state.messages ? `${span(Date.now() - Date.parse(s.state.last_ts))} ago` : "–"),
      value: (s) => Date.parse(s.state.last_ts) },
  ],
  details: (s) => [
    ["Subjects", (s.config.subjects ?? []).join(", ")],
    ["Description", s.config.description],
    ["Size", bytes(s.state.bytes)],
    ["Sequences", `${whole.format(s.state.first_seq)} to ${whole.format(s.state.last_seq)}`],
    ["Storage", `${s.config.storage}, ${s.config.num_replicas} ${s.config.num_replicas === 1 ? "replica" : "replicas"}`],
    ["Retention", s.config.retention],
    ["Limit of messages", limit(s.config.max_msgs)],
    ["Limit of size", limit(s.config.max_bytes, bytes)],
    ["Limit of age", limit(s.config.max_age / 1e6, span)],
    ["Leader", s.cluster?.leader || "none"],
    ["Followers", (s.cluster?.replicas ?? []).map((r) => `${r.name} (${r.offline ? "offline" : r.current ? "current" : "catching up"})`).join(", ")],
    ["Mirror of", s.config.mirror?.name],
    ["Sources", (s.config.sources ?? []).map((source) => source.name).join(", ")],
    ["Messages", peek.reason],
  ],
  action: (s) => (peek.reason || !s.state.messages ? null : { name: "Look at messages", run: () => peek.open(s) }),
});

const consumersTable = Table($("consumers-table"), {
  caption: "Consumers of the streams on this server",
  key: (c) => c.key,
  empty: "There are no consumers to show.",
  columns: [
    { name: "Consumer", text: (c) => c.name, second: (c) => `${c.stream_name} · ${c.account}`, value: (c) => c.name },
    { name: "State", text: (c) => c.state, value: (c) => c.state, tone: (c) => c.tone },
    { name: "Waiting", number: true, text: (c) => (c.isElsewhere ? "–" : count(c.num_pending)), value: (c) => c.num_pending },
    { name: "Unacknowledged", number: true, wide: true, text: (c) => count(c.num_ack_pending), value: (c) => c.num_ack_pending },
    { name: "Redelivered", number: true, wide: true, text: (c) => count(c.num_redelivered), value: (c) => c.num_redelivered },
    { name: "Last delivery", wide: true,
      text: (c) => (c.delivered.last_active ? `${span(Date.now() - Date.parse(c.delivered.last_active))} ago` : "–"),
      value: (c) => Date.parse(c.delivered.last_active ?? 0) },
  ],
  details: (c) => [
    ["Why it waits", sentence(c.reasons.map((r) => r.text).join("; "))],
    ["Advice", sentence(c.reasons[0]?.advice)],
    ["Kind", c.config.deliver_subject ? `push to ${c.config.deliver_subject}` : "pull"],
    ["Filter", c.config.filter_subject || (c.config.filter_subjects ?? []).join(", ") || "none"],
    ["Acknowledgement", `${c.config.ack_policy}, within ${span(c.config.ack_wait / 1e6)}`],
    ["Unacknowledged", `${count(c.num_ack_pending)} of at most ${limit(c.config.max_ack_pending)}`],
    ["Redelivered", count(c.num_redelivered)],
    ["Requests that wait", c.config.deliver_subject ? "" : count(c.num_waiting)],
    ["Delivered up to", whole.format(c.delivered.stream_seq)],
    ["Acknowledged up to", whole.format(c.ack_floor.stream_seq)],
    ["Leader", c.cluster?.leader],
  ],
});

const serversTable = Table($("servers-table"), {
  caption: "This server, the others of its cluster, other clusters and leaf nodes",
  key: (s) => s.key,
  empty: "",
  columns: [
    { name: "Name", text: (s) => s.name, second: (s) => s.kind, value: (s) => s.name },
    { name: "State", text: (s) => s.state, value: (s) => s.state, tone: (s) => s.tone },
    { name: "Round trip", number: true, text: (s) => s.rtt?.replace(/(\.\d)\d+/, "$1") || "–" },
    { name: "Backlog", number: true, wide: true, text: (s) => bytes(s.pending), value: (s) => s.pending },
    { name: "Received", number: true, wide: true, text: (s) => count(s.in), value: (s) => s.in },
    { name: "Sent", number: true, wide: true, text: (s) => count(s.out), value: (s) => s.out },
  ],
  details: (s) => s.facts,
});

function serversOf(varz, jsz, routez, gatewayz, leafz) {
  const meta = jsz.meta_cluster;
  const role = (name) => (meta?.leader === name ? "leader" : "");
  const own = { key: "self", name: varz.server_name, kind: "this server", state: role(varz.server_name) || "running", tone: "good",
    pending: 0, in: varz.in_msgs, out: varz.out_msgs, facts: [
      ["Version", `${varz.version}`], ["Clients at", `${varz.host}:${varz.port}`], ["Cluster", varz.cluster?.name],
      ["Up for", varz.uptime], ["Slow consumers closed", count(varz.slow_consumers)], ["Id", varz.server_id]] };
  const others = new Map();
  for (const route of routez.routes ?? []) {
    const known = others.get(route.remote_name) ?? { key: `server ${route.remote_name}`, name: route.remote_name || route.remote_id,
      kind: "cluster", state: role(route.remote_name) || "connected", tone: "good", rtt: route.rtt, pending: 0, in: 0, out: 0, links: 0, route };
    known.pending += route.pending_size;
    known.in += route.in_msgs;
    known.out += route.out_msgs;
    known.links += 1;
    others.set(route.remote_name, known);
  }
  for (const { links, route, ...server } of others.values()) {
    Object.assign(others.get(route.remote_name), { facts: [["Address", `${route.ip}:${route.port}`], ["Connections", links],
      ["Compression", route.compression], ["Connected for", route.uptime], ["Backlog", bytes(server.pending)], ["Id", route.remote_id]] });
  }
  for (const peer of meta?.replicas ?? []) {
    const known = others.get(peer.name);
    if (known) known.facts.push(["Operations behind", count(peer.lag ?? 0)]);
    if (peer.offline || !known) {
      others.set(peer.name, { key: `server ${peer.name}`, name: peer.name, kind: "cluster", state: "offline", tone: "bad",
        pending: 0, in: 0, out: 0, facts: [["Last heard", `${span(peer.active / 1e6)} ago`], ["Operations behind", count(peer.lag ?? 0)]] });
    }
  }
  // Messages to another cluster take one connection, those from it others.
  const gateways = Object.entries(gatewayz.outbound_gateways ?? {}).map(([name, { connection: out = {} }]) => {
    const inbound = (gatewayz.inbound_gateways?.[name] ?? []).map((gateway) => gateway.connection ?? {});
    return { key: `gateway ${name}`, name, kind: "gateway", state: "connected", tone: "good", rtt: out.rtt,
      pending: out.pending_bytes ?? 0, in: inbound.reduce((sum, one) => sum + (one.in_msgs ?? 0), 0), out: out.out_msgs ?? 0,
      facts: [["Address", `${out.ip}:${out.port}`], ["Server", out.name], ["Connected for", out.uptime], ["Connections from there", inbound.length]] };
  });
  const leafs = (leafz.leafs ?? []).map((leaf, at) => ({ key: `leaf ${at} ${leaf.name}`, name: leaf.name || leaf.ip,
    kind: `leaf node · ${leaf.account}`, state: "connected", tone: "good", rtt: leaf.rtt, pending: 0, in: leaf.in_msgs, out: leaf.out_msgs,
    facts: [["Address", `${leaf.ip}:${leaf.port}`], ["Account", leaf.account], ["Subscriptions", count(leaf.subscriptions)]] }));
  return [own, ...[...others.values()].sort((a, b) => a.name.localeCompare(b.name)), ...gateways, ...leafs];
}

// ---- Messages, for who may read them.

const peek = {
  reason: "Asking whether messages are shown …",
  logins: new Map(),
  stream: null,
  first: 1,

  async learn() {
    const { available, reason } = await read("ui/messages");
    this.reason = available ? "" : reason;
  },

  open(stream) {
    this.stream = stream;
    put($("peek-title"), `Messages of ${stream.name}`);
    put($("login-account"), stream.account);
    put($("peek-error"), "");
    $("messages").replaceChildren();
    this.first = Math.max(stream.state.first_seq, stream.state.last_seq - MESSAGES_PER_PAGE + 1);
    this.ask(false);
    $("peek").showModal();
    if (this.logins.has(stream.account)) this.load(this.first);
    else $("user").focus();
  },

  ask(isIn) {
    $("login").hidden = isIn;
    $("peek-bar").hidden = !isIn;
  },

  async load(from) {
    const { account, name, state } = this.stream;
    const login = this.logins.get(account);
    put($("peek-error"), "");
    const answer = await fetch("ui/messages", { method: "POST", headers: { "Content-Type": "application/json" },
      body: JSON.stringify({ ...login, account, stream: name, from }) }).catch(() => null);
    const found = answer ? await answer.json() : { error: "The server does not answer." };
    if (found.error) {
      put($("peek-error"), sentence(found.error));
      if (answer?.status === 401 || answer?.status === 403) { this.logins.delete(account); this.ask(false); }
      return;
    }
    this.first = from;
    this.ask(true);
    const { messages } = found;
    const last = messages.at(-1)?.seq ?? from;
    $("older").disabled = from <= state.first_seq;
    $("newer").disabled = messages.length < MESSAGES_PER_PAGE;
    this.next = last + 1;
    put($("peek-range"), messages.length ? `${whole.format(messages[0].seq)} to ${whole.format(last)}` : "No messages here.");
    $("messages").replaceChildren(...messages.reverse().map(message));
    // The login form is hidden now, and the button that was pressed may be disabled.
    const usable = [$("older"), $("newer"), $("peek-close")].filter((button) => !button.disabled);
    if (!usable.includes(document.activeElement)) usable[0].focus();
  },
};

function decoded(base64) {
  const raw = Uint8Array.from(atob(base64), (c) => c.charCodeAt(0));
  try {
    // The end may be cut within a character.
    return new TextDecoder("utf-8", { fatal: true }).decode(raw, { stream: true });
  } catch {
    return [...raw.slice(0, 512)].map((byte) => byte.toString(16).padStart(2, "0")).join(" ");
  }
}

function message({ seq, subject, time, hdrs, data, size = 0 }) {
  const when = new Date(time).toLocaleString();
  const item = make("li", {}, make("h3", {}, subject), make("div", { class: "muted" }, `${whole.format(seq)} · ${when} · ${bytes(size)}`));
  if (hdrs) item.append(make("pre", { "aria-label": "Headers" }, decoded(hdrs).replace(/^NATS\/1\.0\r\n/, "").trim()));
  if (data) item.append(make("pre", { "aria-label": "Payload", tabindex: "0" }, decoded(data)));
  return item;
}

$("login").addEventListener("submit", (event) => {
  event.preventDefault();
  const [user, secret] = [$("user").value, $("secret").value];
  $("secret").value = "";
  peek.logins.set(peek.stream.account, user ? { user, password: secret } : { token: secret });
  peek.load(peek.first);
});
$("older").addEventListener("click", () => peek.load(Math.max(peek.stream.state.first_seq, peek.first - MESSAGES_PER_PAGE)));
$("newer").addEventListener("click", () => peek.load(peek.next));
$("logout").addEventListener("click", () => {
  peek.logins.clear();
  $("messages").replaceChildren();
  peek.ask(false);
  $("user").focus();
});
$("peek-close").addEventListener("click", () => $("peek").close());
$("peek").addEventListener("close", () => $("messages").replaceChildren());

// ---- The round.

let latest = null;

function show() {
  if (!latest) return;
  const wanted = $("find").value.trim().toLowerCase();
  const fits = (row) => !wanted || `${row.name} ${row.account} ${row.stream_name ?? ""}`.toLowerCase().includes(wanted);
  streamsTable.show(latest.streams.filter(fits));
  consumersTable.show(latest.consumers.filter(fits));
  serversTable.show(latest.servers);
}

async function round() {
  const pages = ["varz", "healthz", "jsz?consumers=true&config=true", "routez", "gatewayz", "leafz", "slowz"];
  const [varz, health, jsz, routez, gatewayz, leafz, slowz] = await Promise.all(pages.map(read));
  await peek.learn();
  const { streams, consumers } = gather(jsz);
  const stalled = new Map(slowz.consumers.map((c) => [`${c.account} ${c.stream} ${c.consumer}`, c.reasons]));
  for (const consumer of consumers) {
    consumer.reasons = stalled.get(consumer.key) ?? [];
    const reason = consumer.reasons[0]?.reason;
    // Only the server that serves a consumer knows whether it is stalled.
    const leader = consumer.cluster ? consumer.cluster.leader : varz.server_name;
    consumer.isElsewhere = Boolean(leader) && leader !== varz.server_name;
    if (reason) [consumer.state, consumer.tone] = [reason.replaceAll("_", " "), "warn"];
    else if (!leader) [consumer.state, consumer.tone] = ["no leader", "bad"];
    else if (consumer.isElsewhere) [consumer.state, consumer.tone] = [`served by ${leader}`, "muted"];
    else [consumer.state, consumer.tone] = [consumer.num_pending ? "delivering" : "up to date", "good"];
  }
  const others = [...new Set(consumers.filter((c) => c.isElsewhere).map((c) => c.cluster.leader))].sort();
  put($("calm"), `Nothing is slow or stalled${others.length ? " on this server" : ""}.`);
  put($("elsewhere"), others.length ? `Consumers that other servers serve are checked by the console there: ${others.join(", ")}.` : "");
  $("elsewhere").hidden = others.length === 0;
  showTiles(varz, jsz, sample(varz, streams));
  const servers = serversOf(varz, jsz, routez, gatewayz, leafz);
  showTroubles(troublesOf(health, slowz, servers, streams));
  latest = { streams, consumers, servers };
  show();
  put($("streams-count"), count(streams.length));
  put($("consumers-count"), count(consumers.length));
  put($("servers-count"), count(servers.length));
  put($("name"), varz.server_name);
  const cluster = varz.cluster?.name ? ` · cluster ${varz.cluster.name}` : "";
  put($("about"), `Natterjack · up for ${varz.uptime}${cluster}`);
  if (document.title !== `${varz.server_name} – Natterjack`) document.title = `${varz.server_name} – Natterjack`;
  pill(health.status === "ok" ? "Healthy" : "Not healthy", health.status === "ok");
}

function pill(text, isGood) {
  put($("health"), text);
  $("health").className = `pill ${isGood ? "good" : "bad"}`;
}

const isPaused = () => $("pause").getAttribute("aria-pressed") === "true";

async function run() {
  for (;;) {
    const begun = performance.now();
    if (!isPaused() && !document.hidden) {
      try { await round(); } catch (error) {
        console.warn(error);
        pill("No answer", false);
      }
    }
    // A server with very much to say is asked less often.
    const wait = Math.max(PERIOD_MS, 10 * (performance.now() - begun));
    await new Promise((done) => setTimeout(done, wait));
  }
}

$("pause").addEventListener("click", () => $("pause").setAttribute("aria-pressed", String(!isPaused())));
$("find").addEventListener("input", show);
run();
