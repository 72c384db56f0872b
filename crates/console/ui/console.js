// The console's frame: navigation, the headline, and the poll that refreshes the current page.

import { get, href, messageOf, sight } from "./api.js";
import { button, h, update, visible } from "./dom.js";
import { clock, count } from "./format.js";
import { access, hasLogins, logInToSee, logOut, viewer } from "./login.js";
import { accountPage } from "./pages/account.js";
import { capacityPage } from "./pages/capacity.js";
import { clientPage } from "./pages/client.js";
import { consumerPage } from "./pages/consumer.js";
import { editPage } from "./pages/editor.js";
import { bucketsPage, clientsPage, consumersPage, objectStoresPage, serversPage, streamsPage } from "./pages/lists.js";
import { livePage } from "./pages/live.js";
import { mqttPage } from "./pages/mqtt.js";
import { overviewPage } from "./pages/overview.js";
import { serverPage } from "./pages/server.js";
import { streamPage } from "./pages/stream.js";
import { headline } from "./sentences.js";

/** @typedef {import("./types.js").View} View */

const POLL_INTERVAL_MS = 2000;

/** @type {[string, string, (params: Record<string, string>) => View][]} A section shows the total of its name, if there is one. */
const SECTIONS = [
  ["", "Overview", overviewPage],
  ["servers", "Servers", serversPage],
  ["streams", "Streams", streamsPage],
  ["consumers", "Consumers", consumersPage],
  ["buckets", "Buckets", bucketsPage],
  ["objects", "Object stores", objectStoresPage],
  ["clients", "Clients", clientsPage],
  ["mqtt", "MQTT", mqttPage],
  ["capacity", "Capacity", capacityPage],
  ["live", "Live", livePage],
];

/** @type {[string, string, (params: Record<string, string>) => View][]} The pages below a section, each with that section. */
const DETAILS = [
  ["stream", "streams", streamPage],
  ["consumer", "consumers", consumerPage],
  ["edit", "streams", editPage],
  ["server", "servers", serverPage],
  ["account", "capacity", accountPage],
  ["client", "clients", clientPage],
];

const byId = (/** @type {string} */ id) => /** @type {HTMLElement} */ (document.getElementById(id));
const main = byId("main");

/** @type {import("./types.js").Overview | undefined} */
let overview;
/** @type {View} */
let page;
let current = "";
/** Counts the logins and logouts. */
let generation = 0;

function showNavigation() {
  const used = SECTIONS.filter(([name]) => name !== "mqtt" || name === current || overview?.totals.mqtt);
  update(byId("nav"), ...used.map(([name, title]) =>
    h("a", { href: href(name), "aria-current": name === current && "page" }, title,
      overview && name in overview.totals && h("span", { class: "aside" }, count(overview.totals[name]) + (overview.is_restricted && name !== "servers" ? "+" : "")))));
}

/** Says what is not shown, and offers a login. @param {import("./types.js").Overview} overview */
function showSight({ is_restricted, server }) {
  const login = viewer();
  const shown = login?.isSystem ? "Servers with http_console: false show only their health."
    : login ? `Of other servers, this shows only what your user may see of the account ${login.label}. The system account sees all.`
      : access.view?.guest ? `This shows only the cluster of ${server}, and only the health of servers that have users or no console.`
        : `Without a login, this shows only what ${server} holds, and the health of its cluster. Other servers' streams, consumers and clients need a login.`;
  const obstacle = access.view?.guest ? "" : access.view?.reason;
  byId("sight").hidden = !is_restricted;
  update(byId("sight"), is_restricted && h("span", {}, [shown, obstacle, access.refusal].filter(Boolean).join(" ")),
    is_restricted && access.view?.reason === "" && !login?.isSystem && button("Log in to see more", logInToSee));
}

/** Shows the page that the address names. */
async function navigate() {
  const [, name = "", search = ""] = /^#\/([a-z]*)\??(.*)/.exec(location.hash) ?? [];
  const section = SECTIONS.find(([known]) => known === name) ?? SECTIONS[0];
  const params = Object.fromEntries(new URLSearchParams(search));
  const detail = DETAILS.find(([known]) => known === name);
  const parent = { keys: "buckets", bucket: "buckets", objects: "objects", consumer: "consumers" }[params.view ?? params.kind];
  [current, page] = detail ? [parent ?? detail[1], detail[2](params)] : [section[0], section[2](params)];
  document.title = visible(`${detail ? params.name ?? params.stream ?? params.cid ?? "New" : section[1]} – Natterjack`);
  main.replaceChildren(page.element);
  byId("logout").hidden = !hasLogins();
  showNavigation();
  // The next poll reports a server that does not answer.
  if (overview) await Promise.allSettled([page.refresh?.(overview)]);
}

/** @param {{tone: string, text: string}} line */
function showHeadline({ tone, text }) {
  byId("headline").className = `headline ${tone}`;
  update(byId("headline"), text);
}

async function refresh() {
  const started = generation;
  // The overview's ticket depends on this.
  Object.assign(access, { actions: false, providers: [], view: undefined }, await get("messages"));
  const latest = await get("api/overview");
  if (started !== generation) return;
  overview = latest;
  [clock.now, access.domain, sight.isRestricted] = [latest.now, latest.domain, latest.is_restricted];
  showSight(latest);
  update(byId("about"), [latest.cluster && `cluster ${latest.cluster}`, `via ${latest.server}`].filter(Boolean).join(" · "));
  showHeadline(headline(latest));
  showNavigation();
  await page.refresh?.(latest);
}

const isPaused = () => byId("pause").getAttribute("aria-pressed") === "true";

async function poll() {
  if (!overview || (!isPaused() && !document.hidden)) {
    await refresh().catch((error) => {
      const since = overview ? ` The figures are from ${new Date(overview.now).toLocaleTimeString()}.` : "";
      showHeadline({ tone: "bad", text: messageOf(error) + since });
    });
  }
  setTimeout(poll, POLL_INTERVAL_MS);
}

function show() {
  // The focused link or form is about to be removed.
  if (!byId("nav").contains(document.activeElement)) main.focus({ preventScroll: true });
  window.scrollTo(0, 0);
  return navigate();
}

window.onhashchange = show;
access.onchange = () => {
  generation += 1;
  // Also while paused, so that a logout leaves no names behind. The next poll reports a failure.
  show().then(() => access.view && refresh()).catch(() => {});
};
window.onkeydown = (event) => {
  if (event.key !== "/" || (event.target instanceof Element && event.target.closest("input, textarea, select, dialog"))) return;
  event.preventDefault();
  /** @type {HTMLElement | null} */ (main.querySelector("input[type=search]"))?.focus();
};
byId("skip").onclick = () => main.focus();
byId("logout").onclick = logOut;
byId("pause").onclick = () => byId("pause").setAttribute("aria-pressed", String(!isPaused()));
navigate();
poll();
