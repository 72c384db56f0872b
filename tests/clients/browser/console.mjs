// The console as people use it: in a headless Chromium, by mouse and by keyboard, in wide and narrow windows.

import assert from "node:assert/strict";
import { randomBytes } from "node:crypto";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { jetstream, jetstreamManager } from "@nats-io/jetstream";
import { Kvm } from "@nats-io/kv";
import { Objm } from "@nats-io/obj";
import { connect, credsAuthenticator, nkeys } from "@nats-io/transport-node";
import { Server, eventually, run } from "./harness.mjs";
import {
  ACCOUNTS, API_OPTIONS, CLERK, CONFIG, CONSOLE, KEY_USER, MARKUP, SYS, WAIT_MS,
  api, close, downloaded, fill, follow, freePorts, inspect, jwt, logIn, open, picture, poll, post, press, row, seeMore,
} from "./console-harness.mjs";

/** @typedef {import("./console-harness.mjs").Connection} Connection */

/**
 * Starts the cluster east (n1 to n3), a gateway to west (w1), and two leaf nodes. Only the first shares the system account,
 * and its `max_payload` is smaller than its report. Only n1 has a monitoring port.
 * @type {(servers: Server[]) => Promise<void>}
 */
async function startCluster(servers) {
  const [r1, r2, r3, r4, east, west, leaves] = await freePorts(7);
  const gateways = `gateways: [{ name: east, url: "nats://127.0.0.1:${east}" }, { name: west, url: "nats://127.0.0.1:${west}" }]`;
  const member = (name, cluster, port, routes, gateway) => `server_name: ${name}\nserver_tags: [${name}]\n${ACCOUNTS}
    cluster { name: ${cluster}, listen: "127.0.0.1:${port}", routes: [${routes.map((to) => `"nats://127.0.0.1:${to}"`)}] }
    gateway { name: ${cluster}, listen: "127.0.0.1:${gateway}", ${gateways} }\n`;
  const remote = (login, account) => `{ url: "nats://${login}@127.0.0.1:${leaves}", account: ${account} }`;
  const leaf = (name, ...remotes) => `server_name: ${name}\njetstream { domain: ${name} }\n${ACCOUNTS}leafnodes { remotes: [${remotes}] }\n`;
  const shop = remote("clerk:s3cret-word", "SHOP");
  servers.push(...[
    member("n1", "east", r1, [r1, r2, r3], east) + CONSOLE,
    member("n2", "east", r2, [r1, r2, r3], -1) + `leafnodes { listen: "127.0.0.1:${leaves}" }`,
    member("n3", "east", r3, [r1, r2, r3], -1),
    member("w1", "west", r4, [r4], west),
    leaf("berlin", shop, remote("sys:sys", "SYS")) + "max_payload: 1024",
    leaf("lisbon", shop),
  ].map((config) => new Server(config)));
  await Promise.all(servers.slice(0, 4).map((server) => server.start()));
  await Promise.all(servers.slice(4).map((server) => server.start()));
  await eventually("five healthy servers", async () => {
    const { totals, findings } = await api(servers[0], "overview", SYS);
    return totals.reporting === 5 && findings.length === 0;
  }, WAIT_MS);
}

/** Streams on each of the servers, 30 equally stalled consumers, and steady traffic until `nc` closes. @param {Connection} nc */
async function fillCluster(nc) {
  const [manager, js] = [await jetstreamManager(nc, API_OPTIONS), jetstream(nc, API_OPTIONS)];
  const replicated = { num_replicas: 3, placement: { cluster: "east" } };
  await fill(nc, replicated);
  await manager.streams.add({ name: "VISITS", subjects: ["visits.>"], ...replicated });
  for (const [name, cluster, server] of [["AUDIT", "east", "n3"], ["INVOICES", "east", "n2"], ["RETURNS", "west", "w1"]]) {
    await manager.streams.add({ name, subjects: [`${name.toLowerCase()}.>`], placement: { cluster, tags: [server] } });
  }
  const workers = Array.from({ length: 30 }, (_, n) => ({ durable_name: `printer-${n}`, deliver_subject: `print.${n}`, ack_policy: "explicit" }));
  await Promise.all(workers.map((config) => manager.consumers.add("INVOICES", config)));
  await js.publish("invoices.new", "1");
  await (await js.consumers.get("ORDERS", "billing")).consume({ expires: 1000, callback: (m) => m.ack() });
  const traffic = setInterval(() => {
    if (nc.isClosed()) return clearInterval(traffic);
    for (let n = 0; n < 4 + 3 * Math.sin(Date.now() / 2000); n += 1) nc.publish("orders.eu", "{}");
  }, 100);
}

/** @type {(servers: Server[]) => Promise<void>} */
async function tourOfCluster([n1, , n3, , berlin]) {
  const page = await open(n1);
  const headline = page.locator("#headline");
  await headline.getByText("No findings on the 3 servers shown.").waitFor();
  const nc = await connect({ servers: n1.url, name: "order-service" });
  const till = await connect({ servers: berlin.url, name: `=till ${MARKUP}` });
  try {
    await fillCluster(nc);
    await (await jetstreamManager(till)).streams.add({ name: "SALES", subjects: ["sales"] });
    await jetstream(till).publish("sales", "sold in Berlin");
    await n3.kill();
    await page.locator("#findings li", { hasText: "30 consumers have no subscriber" }).getByText("30 on other servers, named only after a login").waitFor();
    await page.locator("#findings li", { hasText: "1 stream is unavailable" }).waitFor();
    assert.doesNotMatch(await page.content(), /AUDIT|INVOICES|printer|berlin/);
    await inspect(page, "overview-without-login");
    await seeMore(page, SYS);
    await headline.getByText("Stream AUDIT is unavailable · server n3 is offline · 2 streams have an offline replica · consumer shipping has a backlog that nobody pulls · 30 consumers have no subscriber").waitFor();
    await page.locator("#findings li", { hasText: "30 consumers have no subscriber" }).waitFor();
    await page.locator(".tile", { hasText: "Writes to streams" }).locator("polyline").first().waitFor({ state: "attached" });
    await eventually("five findings, one dead server, and all links in the picture", async () => {
      const parts = ["#findings li", ".node.bad", "line.route", "line.gateway", "line.leaf"];
      return String(await Promise.all(parts.map((part) => page.locator(part).count()))) === "5,1,1,1,2";
    }, WAIT_MS);
    await inspect(page, "overview");

    await follow(page, "and 20 more");
    await page.getByText("1–25 of 30").waitFor();
    await press(page, "Next");
    await page.getByText("26–30 of 30").waitFor();
    await follow(page, "Streams");
    await row(page, /^AUDIT SHOP offline n3: offline – – –/);
    await row(page, /^RETURNS SHOP healthy w1: leader w1 0/);
    await row(page, /^SALES ?berlin SHOP healthy/);
    await picture(page, "streams");
    await follow(page, "Clients");
    await page.getByRole("row", { name: /berlin SHOP/ }).getByText(MARKUP).waitFor();
    assert.match(String(await downloaded(page, () => follow(page, "CSV"))), /^"'=till <img/m);
    await follow(page, "Servers");
    await row(page, /^n3 offline east/);
    await row(page, /^n2 lisbon ?SHOP leaf node/);
    await page.emulateMedia({ colorScheme: "dark" });
    await picture(page, "servers-dark");

    await follow(page, "Streams");
    await follow(page, "AUDIT");
    await follow(page, "Messages");
    await page.getByText("The stream is offline: all its replicas").waitFor();
    assert.equal(await page.getByRole("form").count(), 0, "no login is offered for requests that would time out");

    await follow(page, "Streams");
    await follow(page, "ORDERS");
    await row(page, /^n3 offline/);
    await row(page, /^shipping stalled: no client is pulling.*No client asks for messages\. Start the application/);
    await page.locator(".tile", { hasText: "Delivery rate" }).locator("polyline").first().waitFor({ state: "attached" });
    await inspect(page, "stream-dark");
    await page.setViewportSize({ width: 360, height: 740 });
    await picture(page, "stream-narrow");

    await page.setViewportSize({ width: 1280, height: 800 });
    await press(page, "Log out");
    await follow(page, "Clients");
    await page.getByText("Without a login, this shows only what n1 holds").waitFor();
    await row(page, /^order-service/);
    assert.doesNotMatch(await page.content(), /=till/);

    // Messages come from wherever the stream is: another cluster, or another domain.
    await jetstream(nc).publish("returns.1", "too small");
    for (const [stream, domain, text] of [["RETURNS", "", "too small"], ["SALES", "berlin", "sold in Berlin"]]) {
      const [, { messages }] = await post(n1, { ...CLERK, account: "SHOP", stream, domain });
      assert.equal(atob(messages[0].data), text);
    }
    assert.equal((await post(n1, { ...CLERK, account: "SHOP", stream: "ORDERS", op: "purge" }))[0], 403, "actions are off");
    await close(page);
  } finally {
    await Promise.all([nc.close(), till.close()]);
  }
}

/** The cluster's case mostly waits for elections and polls, so it runs beside the others. It resolves to its error, if any. */
const clusterCase = (async () => {
  const servers = [];
  try {
    await startCluster(servers);
    await tourOfCluster(servers);
  } finally {
    await Promise.all(servers.filter((server) => server.child).map((server) => server.remove()));
  }
})().catch((error) => error);

/** @type {Record<string, (nc: Connection, server: Server) => Promise<void>>} */
const cases = {
  async pages_ten_thousand_consumers_by_keyboard(nc, server) {
    const manager = await jetstreamManager(nc, API_OPTIONS);
    for (let s = 0; s < 20; s += 1) {
      await manager.streams.add({ name: `S${s}`, storage: "memory" });
      await Promise.all(Array.from({ length: 500 }, (_, n) => manager.consumers.add(`S${s}`, { durable_name: `worker-${s * 500 + n}`, ack_policy: "explicit" })));
    }
    const page = await open(server);
    await page.getByText("Everything is healthy: 1 server, 20 streams, 10,000 consumers.").waitFor();
    const focused = () => page.evaluate(() => document.activeElement.textContent);
    const activate = async (name) => {
      for (let n = 0; n < 60 && !(await focused()).startsWith(name); n += 1) await page.keyboard.press("Tab");
      assert.ok((await focused()).startsWith(name), name);
      await page.keyboard.press("Enter");
    };
    await activate("Consumers");
    await page.getByText("1–25 of 10,000").waitFor();
    assert.equal(await page.locator("tbody tr").count(), 25);
    await activate("Pending");
    await page.locator('th[aria-sort="descending"]').getByText("Pending").waitFor();
    await activate("Next");
    await page.getByText("26–50 of 10,000").waitFor();
    assert.equal(await focused(), "Next", "fresh rows leave the focus where it is");
    await page.keyboard.type("/WORKER-9876");
    await row(page, /^worker-9876 S19/);
    await page.getByText("1–1 of 1").waitFor();
    await close(page);
  },

  async shows_and_changes_data_as_the_user_who_logs_in(nc, server) {
    await fill(nc);
    const kv = await new Kvm(nc).create("config", { history: 5 });
    for (const [key, value] of [["theme", "light"], ["theme", "dark"], ["secret", "hunter2"], ["old", "x"]]) await kv.put(key, value);
    await kv.delete("old");
    const report = randomBytes(300_000);
    await (await new Objm(nc).create("files")).putBlob({ name: "Q1 report.pdf", options: { max_chunk_size: 10_000 } }, report);

    const page = await open(server, "#/stream?account=SHOP&name=ORDERS&view=messages");
    const messages = page.locator(".messages li");
    const shows = (...sequences) => eventually(`messages ${sequences}`, async () =>
      String(await page.locator(".seq").allTextContents()) === String(sequences.map((seq) => `#${seq}`)), WAIT_MS);
    const range = (first, last) => Array.from({ length: last - first + 1 }, (_, n) => first + n);
    const refusal = (text) => page.getByRole("alert").filter({ hasText: text }).waitFor();
    await logIn(page, "clerk", "wrong");
    await refusal("Authorization Violation.");
    await picture(page, "login");
    await logIn(page, "other", "other");
    await refusal('This user belongs to the account "OTHER".');
    await logIn(page, "guest", "guest");
    await refusal('Permissions Violation for Publish to "$JS.API.STREAM.MSG.GET.ORDERS".');
    assert.equal(await messages.count(), 0);
    await press(page, "Purge");
    await page.getByText("This deletes 45 messages of 45.").waitFor();
    await press(page, "Delete the messages");
    await refusal('Permissions Violation for Publish to "$JS.API.STREAM.PURGE.ORDERS".');
    await page.keyboard.press("Escape");
    await press(page, "Log out");

    await logIn(page, CLERK.user, CLERK.password);
    await shows(...range(26, 45));
    await messages.getByText(MARKUP).waitFor();
    await press(page, "Older");
    await shows(...range(6, 25));
    const find = async (label, text) => {
      await press(page, "Newest");
      await page.getByLabel(label).fill(text);
      await press(page, "Find");
    };
    await find("From sequence", "43");
    await shows(43, 44, 45);
    await find("Subject", "*.us");
    await shows(15, 30, 45);
    await inspect(page, "messages");
    await find("From time", "2001-01-01T00:00");
    await shows(...range(1, 20));
    await find("From time", "2101-01-01T00:00");
    await shows();
    await find("Containing", '"ORDER":7,');
    await shows(7);
    await press(page, "Delete");
    await press(page, "Delete the message");
    await shows();
    await press(page, "Publish");
    await page.getByRole("dialog").getByLabel("Subject").fill("orders.asia");
    await page.getByLabel("Payload").fill("größer");
    await press(page, "Publish");
    await messages.getByText("größer").waitFor();
    await follow(page, "Summary");
    await page.getByRole("row", { name: /^billing/ }).getByRole("button", { name: "Pause" }).click();
    await page.getByRole("dialog").getByRole("button", { name: "Pause" }).click();
    await eventually("the pause", async () => (await (await jetstreamManager(nc)).consumers.info("ORDERS", "billing")).paused, WAIT_MS);

    await follow(page, "Object stores");
    await follow(page, "files");
    await row(page, /^Q1 report\.pdf – 293 KiB 30/);
    assert.ok(report.equals(await downloaded(page, () => press(page, "Download"))));
    await follow(page, "Buckets");
    await follow(page, "config");
    await row(page, /^old deleted/);
    await page.getByRole("row", { name: /^theme dark/ }).getByRole("button", { name: "History (2)" }).click();
    await messages.getByText("light").waitFor();
    await inspect(page, "keys");
    await press(page, "Log out");
    assert.doesNotMatch(await page.content(), /hunter2|s3cret-word/);

    await page.getByText("Credentials file, nkey or JWT").click();
    await page.getByLabel("Inbox prefix").fill("mine");
    await logIn(page, "reader", "reader");
    await row(page, /^theme dark/);
    await row(page, /^secret not permitted/);
    await press(page, "Log out");
    await page.getByText("Credentials file, nkey or JWT").click();
    await page.getByLabel("Or paste a seed").fill(new TextDecoder().decode(KEY_USER.getSeed()));
    await press(page, "Log in");
    await row(page, /^secret hunter2/);
    await close(page);
    assert.doesNotMatch(readFileSync(join(server.folder, "server.log"), "utf8"), /s3cret-word|hunter2/);
  },

  async logs_in_with_a_credentials_file() {
    const [operator, system, account, user] = [nkeys.createOperator(), nkeys.createAccount(), nkeys.createAccount(), nkeys.createUser()];
    const unlimited = { subs: -1, data: -1, payload: -1 };
    const limits = { ...unlimited, conn: -1, leaf: -1, imports: -1, exports: -1 };
    const preload = (keys, name, more) => `${keys.getPublicKey()}: "${jwt(operator, keys.getPublicKey(), name, { type: "account", limits: { ...limits, ...more } })}"`;
    const server = new Server(`${CONSOLE}operator: "${jwt(operator, operator.getPublicKey(), "op", { type: "operator" })}"
      system_account: ${system.getPublicKey()}\nresolver: MEMORY
      resolver_preload { ${preload(system, "SYS")}, ${preload(account, "Shop", { disk_storage: -1, streams: -1, consumer: -1 })} }`);
    const token = jwt(account, user.getPublicKey(), "clerk", { type: "user", ...unlimited });
    const block = (name, text) => `-----BEGIN ${name}-----\n${text}\n------END ${name}------\n\n`;
    const buffer = Buffer.from(block("NATS USER JWT", token) + block("USER NKEY SEED", Buffer.from(user.getSeed())));
    try {
      await server.start();
      const nc = await connect({ servers: server.url, authenticator: credsAuthenticator(buffer) });
      await fill(nc).finally(() => nc.close());
      const page = await open(server, "#/streams");
      await row(page, /^ORDERS Shop healthy/);
      await follow(page, "ORDERS");
      await follow(page, "Messages");
      await page.getByText("Credentials file, nkey or JWT").click();
      await page.getByLabel("Credentials or seed file").setInputFiles({ name: "clerk.creds", mimeType: "text/plain", buffer });
      await press(page, "Log in");
      await page.getByText(MARKUP).waitFor();
      await close(page);

      const exp = Math.ceil(Date.now() / 1000) + 10;
      const expiring = jwt(account, user.getPublicKey(), "temp", { type: "user", bearer_token: true, ...unlimited }, { exp });
      const [, { feed }] = await post(server, { jwt: expiring, account: account.getPublicKey(), op: "follow", subject: "orders.>" });
      const ended = await eventually("the end of the login", async () => (await poll(server, { feed }))[1].ended, WAIT_MS);
      assert.match(ended, /Authentication Expired/);
      assert.equal((await post(server, { jwt: token, account: account.getPublicKey(), stream: "ORDERS" }))[0], 401, "no signature");
    } finally {
      await server.remove();
    }
  },

  async asks_for_a_login_whoever_connects(nc, server) {
    await fill(nc);
    const wanted = { account: "SHOP", stream: "ORDERS", from: 1 };
    // Clients that say nothing are clerks here, but nobody at the console is.
    const nkey = KEY_USER.getPublicKey();
    for (const login of [{}, { user: "clerk" }, { user: "", password: "" }, { user: "nobody", password: "x" }, { password: "x" }, { token: "x" },
      { jwt: "x" }, { nkey }, { nkey, sig: "x" }, { nkey, sig: "x", nonce: "x" }]) {
      const [status, { messages }] = await post(server, { ...wanted, ...login });
      assert.deepEqual([status, messages], [401, undefined], JSON.stringify(login));
    }
    const request = { ...wanted, ...CLERK };
    assert.equal((await post(server, request, "text/plain"))[0], 415);
    assert.equal((await post(server, { ...request, stream: "ORDERS x\r\nPUB a 0" }))[0], 400);
    assert.equal((await post(server, { ...request, stream: "NONE" }))[0], 404);
    const [status, { messages }] = await post(server, { ...request, from: 44 });
    assert.deepEqual([status, messages.map((m) => m.seq)], [200, [44, 45]]);
    const { connections } = await (await fetch(new URL("connz", server.ports.monitoring[0]))).json();
    assert.equal(connections.length, 1, "the console's connections end with its requests");
  },

  async is_off_where_the_configuration_says_so(_, server) {
    await server.kill();
    server.config = CONFIG.replace("http_console_messages: true", "http_console: false");
    await server.start();
    for (const path of ["ui", "ui/console.js", "ui/messages", "ui/api/overview"]) {
      assert.equal((await fetch(new URL(path, server.ports.monitoring[0]))).status, 404);
    }
    const index = await (await fetch(server.ports.monitoring[0])).text();
    assert.ok(!index.includes("./ui"));
    server.config = CONSOLE;
    await server.kill();
    await server.start();
    const answer = await (await fetch(new URL("ui/messages", server.ports.monitoring[0]))).json();
    assert.deepEqual(answer, { available: false, reason: "Messages are shown to users only, and this server has none." });
  },

  async shows_a_cluster_without_users_to_a_guest() {
    const ports = await freePorts(2);
    const routes = ports.map((port) => `"nats://127.0.0.1:${port}"`);
    const servers = ports.map((port, at) => new Server(`server_name: g${at}\n${CONSOLE}cluster { name: c, listen: "127.0.0.1:${port}", routes: [${routes}] }`));
    try {
      await Promise.all(servers.map((server) => server.start()));
      const nc = await connect({ servers: servers[1].url, name: "elsewhere", reconnect: false });
      const page = await open(servers[0], "#/clients");
      await row(page, /^elsewhere/);
      await Promise.all([nc.close(), close(page)]);
    } finally {
      await Promise.all(servers.map((server) => server.remove()));
    }
  },

  async shows_the_whole_cluster_with_a_dead_server() {
    assert.ifError(await clusterCase);
  },
};

await run(cases, CONFIG);
