// What people do in the console after a login: work on consumers and dead letters, follow subjects, search, and edit.

import assert from "node:assert/strict";
import { randomBytes } from "node:crypto";
import { writeFileSync } from "node:fs";
import { join } from "node:path";
import { jetstream, jetstreamManager } from "@nats-io/jetstream";
import { Kvm } from "@nats-io/kv";
import { Objm } from "@nats-io/obj";
import { connect, headers } from "@nats-io/transport-node";
import {
  ACCOUNTS, API_OPTIONS, CLERK, CONFIG, MARKUP, WAIT_MS,
  close, fill, follow, freePorts, inspect, logIn, open, picture, poll, post, press, row,
} from "./console-harness.mjs";
import { Server, eventually, run } from "./harness.mjs";

/** @typedef {import("./console-harness.mjs").Page} Page */
/** @typedef {import("./console-harness.mjs").Connection} Connection */

const PHONE = { width: 390, height: 800 };
const DESK = { width: 1280, height: 800 };
const AS_CLERK = { ...CLERK, account: "SHOP" };
const VIEWER = `{ user: viewer, password: viewer, permissions: {
  publish: ["$JS.API.STREAM.INFO.>", "$JS.API.STREAM.NAMES", "$JS.API.CONSUMER.INFO.>", "$JS.API.STREAM.MSG.GET.DEAD"]
  subscribe: { allow: ["_INBOX.>", "news.>"], deny: "news.secret" } } }`;
const WORK_CONFIG = CONFIG.replace("{ user: guest", `${VIEWER}\n{ user: guest`);

/** @type {(page: Page, text: string | RegExp) => Promise<void>} */
const sees = (page, text) => page.getByText(text).first().waitFor();
/** @type {(page: Page, text: string) => Promise<void>} */
const refusal = (page, text) => page.getByRole("alert").filter({ hasText: text }).first().waitFor();
/** @type {(page: Page, sequences: number[]) => Promise<unknown>} */
const shows = (page, sequences) => eventually(`messages ${sequences}`, async () =>
  String(await page.locator(".seq").allTextContents()).replaceAll(",", "") === sequences.map((seq) => `#${seq}`).join(""), WAIT_MS);
/** @type {(first: number, count: number, step?: number) => number[]} */
const series = (first, count, step = 1) => Array.from({ length: count }, (_, n) => first + n * step);
/** @type {(server: Server) => Promise<number>} */
const consoleConnections = async (server) =>
  (await (await fetch(new URL("connz", server.ports.monitoring[0]))).json()).connections.filter(({ name }) => name === "Console").length;

/** Presses the button of the open dialog, and waits until that has closed. @type {(page: Page, name: string) => Promise<void>} */
async function confirm(page, name) {
  await page.getByRole("dialog").getByRole("button", { name, exact: true }).click();
  await page.getByRole("dialog").waitFor({ state: "detached" });
}

/** Tabs to the control with this text or label. @type {(page: Page, name: string) => Promise<void>} */
async function tabTo(page, name) {
  const focused = () => page.evaluate(() => (document.activeElement.labels?.[0]?.firstChild ?? document.activeElement).textContent);
  for (let n = 0; n < 80 && (await focused()) !== name; n += 1) await page.keyboard.press("Tab");
  assert.equal(await focused(), name);
}

/** Inspects the page in a wide window, and pictures it on a phone. @type {(page: Page, name: string) => Promise<void>} */
async function inspectBoth(page, name) {
  await inspect(page, name);
  await page.setViewportSize(PHONE);
  await picture(page, `${name}-narrow`);
  await page.setViewportSize(DESK);
}

/**
 * The stream JOBS with two messages for each of `keys` keys, whose first ones the consumer `worker` has terminated.
 * @type {(nc: Connection, keys: number, first?: Uint8Array) => Promise<import("@nats-io/jetstream").Consumer>}
 */
async function blockKeys(nc, keys, first) {
  const [manager, js] = [await jetstreamManager(nc, API_OPTIONS), jetstream(nc, API_OPTIONS)];
  await manager.streams.add({ name: "JOBS", subjects: ["jobs.>"] });
  await manager.streams.add({ name: "DEAD", subjects: ["dead"] });
  const metadata = { "natterjack.order_by": "subject", "natterjack.dead_letter": "dead", "natterjack.on_dead_letter": "block" };
  await manager.consumers.add("JOBS", { durable_name: "worker", ack_policy: "explicit", max_deliver: 5, ack_wait: 600e9, metadata });
  // The dead letters of another consumer lie between them.
  await manager.consumers.add("JOBS", { durable_name: "other", ack_policy: "explicit", metadata: { "natterjack.dead_letter": "dead" } });
  for (let n = 0; n < 2 * keys; n += 1) {
    const trace = headers();
    trace.set("Trace", `t${n + 1}`);
    await js.publish(`jobs.k${n % keys + 1}`, (n === 0 && first) || JSON.stringify({ job: n + 1 }), { headers: trace, msgID: `job-${n + 1}` });
  }
  const [worker, other] = [await js.consumers.get("JOBS", "worker"), await js.consumers.get("JOBS", "other")];
  for (let n = 1; n <= keys; n += 1) {
    (await worker.next()).term(`no address ${MARKUP}`);
    if (n === 1) (await other.next()).term();
    await eventually("the dead letter", async () => (await manager.streams.info("DEAD")).state.messages === n + 1, WAIT_MS);
  }
  return worker;
}

/** @type {Record<string, (nc: Connection, server: Server) => Promise<void>>} */
const cases = {
  async redrives_and_skips_dead_letters_on_the_page_of_their_consumer(nc, server) {
    const large = randomBytes(900_000);
    const [manager, worker] = [await jetstreamManager(nc, API_OPTIONS), await blockKeys(nc, 25, large)];
    const page = await open(server, "#/consumers");
    await page.setViewportSize(PHONE);
    await row(page, /^worker JOBS.*blocked by 25 dead letters.* 25$/);
    assert.ok((await page.locator(".why").first().boundingBox()).width > 300, "the advice has the whole width");
    await picture(page, "consumers-narrow");
    await page.setViewportSize(DESK);
    await follow(page, "worker");
    await sees(page, "Keys are blocked by 25 dead letters");
    await logIn(page, CLERK.user, CLERK.password);
    const letters = page.locator("li:has(.cause)");
    const letter = (seq) => letters.filter({ has: page.getByText(`#${seq}`, { exact: true }) });
    await letter(2).getByText(`after 1 attempt: a worker terminated it: no address ${MARKUP}`).waitFor();
    assert.match(await letter(2).innerText(), /jobs\.k2[^]*Trace: t2[^]*"job": 2/);
    assert.doesNotMatch(await letter(2).innerText(), /Natterjack-/);
    assert.equal(await letters.count(), 20);
    await page.locator("section", { hasText: "Oldest message that is not acknowledged" }).getByText("#26").waitFor();
    assert.match(await page.locator(".split").innerText(), /Ack wait\s+10m\s+Maximum deliveries\s+5/);
    await press(page, "Newer");
    await letter(25).waitFor();
    assert.equal(await letters.count(), 5);
    await page.getByText("Whole configuration").click();
    await sees(page, '"natterjack.on_dead_letter": "block"');
    await press(page, "First");

    // This one exceeds half of max_payload, and so goes in parts.
    await letter(1).getByRole("button", { name: "Redrive" }).click();
    await confirm(page, "Redrive");
    await sees(page, "1 dead letter redriven.");
    const again = await worker.next();
    assert.deepEqual([again.seq, again.subject, again.headers.get("Trace"), again.headers.get("Nats-Msg-Id")], [1, "jobs.k1", "t1", "job-1"]);
    assert.ok(large.equals(again.data));
    await again.ackAck();
    const next = async () => {
      const message = await worker.next();
      await message.ackAck();
      return message.seq;
    };
    assert.equal(await next(), 26);
    await page.getByRole("row", { name: /^jobs\.k2 / }).getByRole("button", { name: "Skip" }).click();
    await confirm(page, "Skip");
    await sees(page, "1 dead letter skipped.");
    assert.equal(await next(), 27);
    await page.getByRole("row", { name: /^jobs\.k24 / }).getByRole("button", { name: "Redrive" }).click();
    await confirm(page, "Redrive");
    assert.deepEqual([await next(), await next()], [24, 49]);
    await eventually("the server deletes two", async () => (await manager.streams.info("DEAD")).state.messages === 24, WAIT_MS);
    await letter(3).getByRole("button", { name: "Delete" }).click();
    await confirm(page, "Delete the dead letter");
    await letter(3).waitFor({ state: "detached" });

    await page.getByRole("link", { name: "DEAD", exact: true }).focus();
    await tabTo(page, "Redrive all");
    await page.keyboard.press("Enter");
    await tabTo(page, "Redrive");
    await page.keyboard.press("Enter");
    await page.locator(".outcome").getByText("22 dead letters redriven.").waitFor();
    const rest = [];
    for (let n = 0; n < 43; n += 1) rest.push(await next());
    assert.deepEqual(rest.sort((a, b) => a - b), [2, ...series(4, 20), 25, ...series(29, 20), 50]);
    await press(page, "Skip all");
    await confirm(page, "Skip");
    assert.equal(await next(), 28);
    await sees(page, "No dead letters here.");
    assert.equal((await manager.streams.info("DEAD")).state.messages, 1, "that of the other consumer stays");

    await press(page, "Reset");
    await page.getByLabel("From sequence").fill("41");
    await sees(page, "This delivers at most 10 messages again.");
    await confirm(page, "Reset the consumer");
    assert.equal((await manager.consumers.info("JOBS", "worker")).num_pending, 10);
    await page.locator("main").getByRole("button", { name: "Pause" }).click();
    await confirm(page, "Pause");
    await sees(page, "Paused until");
    await press(page, "Delete");
    await sees(page, "This discards its position, with 10 messages left to process.");
    await confirm(page, "Delete the consumer");
    await page.getByRole("heading", { name: "JOBS" }).waitFor();
    await assert.rejects(manager.consumers.info("JOBS", "worker"), /not found/);
    await close(page);
  },

  async redrives_dead_letters_from_another_domain() {
    const [port] = await freePorts(1);
    const hub = new Server(`${CONFIG}leafnodes { listen: "127.0.0.1:${port}" }`);
    const leaf = new Server(`server_name: edge\njetstream { domain: edge }\n${ACCOUNTS}
      leafnodes { remotes: [{ url: "nats://clerk:${CLERK.password}@127.0.0.1:${port}", account: SHOP }] }`);
    let nc;
    try {
      await hub.start();
      await leaf.start();
      nc = await connect({ servers: hub.url });
      const edge = await eventually("the leaf node", () => jetstreamManager(nc, { ...API_OPTIONS, domain: "edge" }).catch(() => null), WAIT_MS);
      const [manager, js] = [await jetstreamManager(nc, API_OPTIONS), jetstream(nc, API_OPTIONS)];
      await edge.streams.add({ name: "DEAD", subjects: ["dead"] });
      await manager.streams.add({ name: "JOBS", subjects: ["jobs"] });
      await manager.consumers.add("JOBS", { durable_name: "worker", ack_policy: "explicit", metadata: { "natterjack.dead_letter": "dead" } });
      await js.publish("jobs", "far");
      const worker = await js.consumers.get("JOBS", "worker");
      (await worker.next()).term();
      const request = { ...AS_CLERK, stream: "JOBS", consumer: "worker" };
      await eventually("the dead letter", async () => (await post(hub, { ...request, op: "dead_letters" }))[1].messages?.length, WAIT_MS);
      assert.deepEqual((await post(hub, { ...request, op: "redrive" }))[1].states, ["queued"]);
      assert.deepEqual((await post(hub, { ...request, op: "redrive" }))[1].states, ["waiting"]);
      await (await worker.next()).ackAck();
      await eventually("its deletion", async () => (await edge.streams.info("DEAD")).state.messages === 0, WAIT_MS);
    } finally {
      await nc?.close();
      await Promise.all([hub, leaf].filter((server) => server.child).map((server) => server.remove()));
    }
  },

  async finds_the_oldest_message_that_a_consumer_has_not_finished(nc, server) {
    await fill(nc);
    const [manager, js] = [await jetstreamManager(nc, API_OPTIONS), jetstream(nc, API_OPTIONS)];
    const starts = {
      all: [{ filter_subjects: ["orders.asia", "orders.us"] }, 15], new: [{}, 46], last: [{}, 45], last_per_subject: [{ filter_subject: "orders.>" }, 44],
      by_start_sequence: [{ opt_start_seq: 7 }, 7],
    };
    for (const [name, [more]] of Object.entries(starts)) await manager.consumers.add("ORDERS", { name, deliver_policy: name, ack_policy: "explicit", inactive_threshold: 600e9, ...more });
    await js.publish("orders.asia");
    const oldest = async (consumer) => (await post(server, { ...AS_CLERK, op: "consumer", stream: "ORDERS", consumer }))[1].oldest?.seq;
    const found = {};
    for (const name of Object.keys(starts)) {
      found[name] = [await oldest(name)];
      await (await js.consumers.get("ORDERS", name)).next();
      found[name].push(await oldest(name));
    }
    assert.deepEqual(found, Object.fromEntries(Object.entries(starts).map(([name, [, seq]]) => [name, [seq, seq]])));
  },

  async does_only_what_the_user_and_the_settings_allow(nc, server) {
    await blockKeys(nc, 3);
    const page = await open(server, "#/consumer?account=SHOP&stream=JOBS&name=worker");
    await logIn(page, CLERK.user, CLERK.password);
    await sees(page, "3 dead letters");
    await page.locator(".cause").first().waitFor();
    await inspectBoth(page, "consumer");
    await press(page, "Log out");
    await logIn(page, "viewer", "viewer");
    await sees(page, 'Permissions Violation for Publish to "$JS.API.STREAM.MSG.GET.JOBS"');
    await page.locator(".cause").first().waitFor();
    await press(page, "Redrive all");
    await press(page, "Redrive");
    await refusal(page, 'Permissions Violation for Publish to "$JS.API.STREAM.REDRIVE.JOBS.worker"');
    await page.keyboard.press("Escape");
    await follow(page, "Edit");
    await page.getByLabel("Description").fill("mine");
    await press(page, "Review");
    await press(page, "Apply");
    await refusal(page, 'Permissions Violation for Publish to "$JS.API.CONSUMER.CREATE.JOBS.worker"');
    await page.keyboard.press("Escape");
    await follow(page, "Live");
    await page.getByLabel("Subject to follow").fill("jobs.>");
    await press(page, "Follow");
    await refusal(page, 'Permissions Violation for Subscription to "jobs.>"');
    await page.getByLabel("Subject to follow").fill("news.>");
    await press(page, "Follow");
    await sees(page, "Following.");
    await eventually("the subscription", async () => {
      for (const subject of ["news.secret", "news.open"]) nc.publish(subject);
      return (await page.getByText("news.open").count()) > 1;
    }, WAIT_MS);
    assert.equal(await page.getByText("news.secret").count(), 0);
    await close(page);

    const [, { version }] = await post(server, { ...AS_CLERK, op: "config", stream: "JOBS" });
    const of = (op, more) => ({ op, stream: "JOBS", consumer: "worker", subject: "jobs.x", from: 1, ...more });
    const ofStream = (op, name) => of(op, { consumer: "", stream: name, config: JSON.stringify({ name }), version });
    const changes = [...["redrive", "skip", "skip_all", "reset_consumer", "delete_stream", "send"].map((op) => of(op)), ofStream("create", "NEW"), ofStream("update", "JOBS")];
    const reads = [...["consumer", "dead_letters", "config", "preview_purge", "preview_delete", "preview_reset", "follow"].map((op) => of(op)), ofStream("preview", "JOBS")];
    const expect = async (requests, login, status, text) => {
      for (const request of requests) {
        const [actual, { error = "" }] = await post(server, { ...request, ...login });
        assert.ok(actual === status && error.includes(text), `${request.op}: ${actual} ${error}`);
      }
    };
    await expect([...changes, ...reads], { account: "SHOP" }, 401, "Log in");
    await expect([...changes, ...reads], { ...CLERK, account: "" }, 403, "belongs to the account");
    await expect(changes, { account: "SHOP", user: "viewer", password: "viewer" }, 403, "Permissions Violation");
    const filter_subject = "jobs.a 0\r\n\r\nPUB jobs.b";
    await expect([of("create", { config: JSON.stringify({ name: "worker", filter_subject }) })], AS_CLERK, 400, "not a valid subject");
    const reload = async (setting, isDone) => {
      server.config = server.config.replace(`${setting}: true`, `${setting}: false`);
      writeFileSync(join(server.folder, "server.conf"), server.config);
      server.child.kill("SIGHUP");
      await eventually(setting, async () => isDone(await (await fetch(new URL("ui/messages", server.ports.monitoring[0]))).json()), WAIT_MS);
    };
    await reload("http_console_actions", ({ actions }) => !actions);
    await expect(changes, AS_CLERK, 403, "http_console_actions is off");
    await expect(reads, AS_CLERK, 200, "");
    const [, { feed }] = await post(server, { ...AS_CLERK, ...of("follow") });
    await reload("http_console_messages", ({ available }) => !available);
    await expect(reads, AS_CLERK, 403, "http_console_messages is off");
    assert.equal((await poll(server, { feed }))[0], 403);
  },

  async follows_a_subject_within_bounds(nc, server) {
    const page = await open(server, "#/live");
    await logIn(page, CLERK.user, CLERK.password);
    await tabTo(page, "Subject to follow");
    await page.keyboard.type("news.>\n");
    await sees(page, "Following.");
    const watcher = nc.subscribe("news.local", { max: 1 });
    await nc.flush();
    await press(page, "Publish");
    await page.getByRole("dialog").getByLabel("Subject").fill("news.local");
    await page.getByLabel("Headers").fill("Tag: a\nTag: b: c");
    await page.getByLabel("Payload").fill('{"id":12345678901234567890,"price":1.10,"tags":[],"to":{"a\\":,":[1,2]}}');
    await confirm(page, "Publish");
    for await (const message of watcher) assert.deepEqual(message.headers.values("Tag"), ["a", "b: c"]);
    const newest = page.locator(".messages li").first();
    assert.equal(await newest.locator("pre[tabindex]").textContent(),
      '{\n  "id": 12345678901234567890,\n  "price": 1.10,\n  "tags": [],\n  "to": {\n    "a\\":,": [\n      1,\n      2\n    ]\n  }\n}');
    assert.match(await newest.innerText(), /\d{4}-\d\d-\d\d \d\d:\d\d:\d\d\.\d{3} UTC /);
    nc.publish("news.\u202egpj.exe", `pay \u202e001 EUR ${MARKUP}`, { reply: "answers" });
    await sees(page, `pay ⟨U+202E⟩001 EUR ${MARKUP}`);
    assert.doesNotMatch(await page.content(), /\u202e/);
    await inspectBoth(page, "live");

    nc.publish("news.large", randomBytes(1_000_000));
    for (let n = 0; n < 50_000; n += 1) nc.publish("news.flood", String(n));
    await sees(page, /50,003 messages received, [\d,]+ skipped/);
    await sees(page, "skipped: they came faster than the console shows them");
    await newest.getByText("49999").waitFor();
    assert.ok((await page.locator(".messages li").count()) <= 200);
    await follow(page, "Servers");
    await eventually("leaving the page ends the subscription", async () => (await consoleConnections(server)) === 0, WAIT_MS);
    await close(page);

    const start = (login) => post(server, { ...login, op: "follow", subject: ">" });
    const started = await Promise.all(series(0, 9).map(() => start(AS_CLERK)));
    assert.deepEqual(started.map(([status]) => status).sort(), [...Array(8).fill(200), 429]);
    const [, { feed }] = await start({ user: "other", password: "other", account: "OTHER" });
    assert.deepEqual([(await poll(server, { feed, stop: true }))[0], (await poll(server, { feed }))[0], (await poll(server, {}))[0]], [200, 404, 404]);
    await eventually("subscriptions that nobody polls end", async () => (await consoleConnections(server)) === 0, WAIT_MS);
    assert.equal((await start(AS_CLERK))[0], 200);
  },

  async pages_over_gaps_and_searches_by_itself(nc, server) {
    const [manager, js] = [await jetstreamManager(nc, API_OPTIONS), jetstream(nc, API_OPTIONS)];
    await manager.streams.add({ name: "QUEUE", subjects: ["queue.*"], retention: "workqueue", storage: "memory" });
    await manager.streams.add({ name: "LOG", subjects: ["log.*"], allow_direct: true, storage: "memory" });
    for (let n = 1; n <= 203; n += 1) await js.publish(n <= 3 ? "queue.old" : "queue.done", "job");
    await manager.streams.purge("QUEUE", { filter: "queue.done" });
    for (let n = 1; n < 5000; n += 1) nc.publish(n % 100 ? "log.info" : "log.error", `line ${n}`);
    await js.publish("log.info", JSON.stringify({ text: "x".repeat(10_000), last: "needle" }));

    // A guest may use direct gets only.
    const [, { messages }] = await post(server, { user: "guest", password: "guest", account: "SHOP", stream: "LOG", subject: "*.error", backwards: true });
    assert.deepEqual(messages.map(({ seq }) => seq), series(4900, 20, -100));

    const page = await open(server, "#/stream?account=SHOP&name=QUEUE&view=messages");
    await logIn(page, CLERK.user, CLERK.password);
    await shows(page, [1, 2, 3]);
    await follow(page, "Streams");
    await follow(page, "LOG");
    await follow(page, "Messages");
    await shows(page, series(4981, 20));
    await press(page, "Show all");
    await sees(page, '"last": "needle"');
    await page.getByLabel("Subject").fill("log.error");
    await page.getByLabel("From sequence").fill("4850");
    await press(page, "Find");
    await shows(page, [4900]);
    await press(page, "Older");
    await shows(page, series(2900, 20, 100));
    await press(page, "Newest");

    // Holds the search at its second request.
    let release;
    const held = new Promise((resolve) => (release = resolve));
    await page.route("**/ui/messages", async (route) => {
      if (route.request().postDataJSON()?.from === 1001) await held;
      await route.fallback();
    });
    await page.getByLabel("Containing").fill("NEEDLE");
    await press(page, "Find");
    await sees(page, "0 messages of 1,000 searched; searching at sequence 1,001");
    await press(page, "Stop");
    await sees(page, "stopped at sequence 1,001");
    release();
    await page.keyboard.press("Enter");
    await sees(page, "1 message of 5,000 searched");
    await shows(page, [5000]);
    await close(page);
  },

  async creates_streams_consumers_and_buckets(nc, server) {
    const manager = await jetstreamManager(nc, API_OPTIONS);
    const page = await open(server, "#/streams");
    const create = async (fields) => {
      for (const [label, text] of Object.entries(fields)) await page.getByLabel(label, { exact: true }).fill(text);
      await press(page, "Review");
      await confirm(page, "Create");
    };
    await follow(page, "New stream");
    await logIn(page, CLERK.user, CLERK.password);
    await page.getByLabel("Name").waitFor();
    for (const [name, text] of [["Name", "EVENTS"], ["Subjects", "events.> more"], ["Retention", "w"], ["Maximum size", "64MiB"], ["Maximum age", "400d\n"]]) {
      await tabTo(page, name);
      await page.keyboard.type(text);
    }
    await row(page, /^max_age 400d/);
    await tabTo(page, "Create");
    await page.keyboard.press("Enter");
    await page.getByRole("heading", { name: "EVENTS", exact: true }).waitFor();
    const { subjects, retention, max_bytes, max_age } = (await manager.streams.info("EVENTS")).config;
    assert.deepEqual([subjects, retention, max_bytes, max_age], [["events.>", "more"], "workqueue", 64 << 20, 400 * 86_400e9]);

    await follow(page, "New consumer");
    await create({ Name: "mailer", "Filter subjects": "events.*", "Ack wait": "90s", "Order by": "subject" });
    await page.getByRole("heading", { name: "Position" }).waitFor();
    await follow(page, "Edit");
    await page.getByLabel("Filter subjects").fill("events.* more");
    await press(page, "Review");
    await confirm(page, "Apply");
    const { config } = await manager.consumers.info("EVENTS", "mailer");
    assert.deepEqual([config.durable_name, config.filter_subjects, config.ack_wait, config.metadata["natterjack.order_by"]],
      ["mailer", ["events.*", "more"], 90e9, "subject"]);

    await follow(page, "Buckets");
    await follow(page, "New bucket");
    await create({ Name: "flags", "Values kept per key": "3" });
    await sees(page, "No keys here.");
    const kv = await new Kvm(nc).open("flags");
    for (const value of "abcd") await kv.put("mode", value);
    assert.equal((await kv.get("mode")).string(), "d");
    await follow(page, "Edit");
    await page.getByLabel("Values kept per key").fill("1");
    await page.getByLabel("Maximum age").fill("100s");
    await press(page, "Review");
    await sees(page, "This deletes 2 messages");
    await confirm(page, "Apply");
    assert.equal((await kv.status()).history, 1);

    await follow(page, "Object stores");
    await follow(page, "New object store");
    await create({ Name: "files" });
    const files = await new Objm(nc).open("files");
    await files.putBlob({ name: "a" }, Buffer.from("text"));
    assert.equal(Buffer.from(await files.getBlob("a")).toString(), "text");
    await close(page);
  },

  async shows_what_a_change_deletes_before_it_is_applied(nc, server) {
    await fill(nc);
    const manager = await jetstreamManager(nc, API_OPTIONS);
    const stored = async () => (await manager.streams.info("ORDERS")).state.messages;
    const page = await open(server, "#/stream?account=SHOP&name=ORDERS");
    await follow(page, "Edit");
    await logIn(page, CLERK.user, CLERK.password);
    await press(page, "Review");
    await refusal(page, "Nothing is changed.");
    await page.getByText("Whole configuration").click();
    const json = page.getByLabel("JSON");
    const rewrite = async (from, to) => json.fill((await json.inputValue()).replace(from, to));
    await rewrite('"max_consumers": -1', '"max_consumer": 9007199254740993');
    await press(page, "Review");
    await refusal(page, 'unknown field "max_consumer"');
    await rewrite("max_consumer", "max_consumers");
    await page.getByLabel("Maximum messages").fill("many");
    await press(page, "Review");
    assert.match(await page.getByLabel("Maximum messages").evaluate((field) => field.validationMessage), /whole number/);
    await page.getByLabel("Maximum messages").fill("40");
    await page.keyboard.press("Tab");
    await inspectBoth(page, "editor");
    await press(page, "Review");
    await row(page, /^max_msgs no limit 40$/);
    await sees(page, "This deletes 5 messages");
    await inspectBoth(page, "review");

    await manager.streams.update("ORDERS", { description: "Changed meanwhile" });
    await press(page, "Apply");
    await refusal(page, "Someone has changed the configuration since this preview.");
    assert.equal(await stored(), 45);
    await press(page, "Cancel");
    await press(page, "Review");
    await sees(page, "These differences also undo that change.");
    await row(page, /^description Changed meanwhile Every order/);
    await jetstream(nc, API_OPTIONS).publish("orders.eu", "late");
    await press(page, "Apply");
    await refusal(page, "This deletes more by now.");
    await sees(page, "This deletes 6 messages");
    assert.equal(await stored(), 46);
    await confirm(page, "Apply");
    assert.equal(await stored(), 40);
    await follow(page, "Configuration");
    await sees(page, '"max_consumers": 9007199254740993');
    await inspectBoth(page, "configuration");

    await press(page, "Purge");
    await sees(page, "This deletes 40 messages of 40.");
    await page.getByLabel("Only this subject").fill("orders.us");
    await sees(page, "This deletes 3 messages of 40.");
    await confirm(page, "Delete the messages");
    assert.equal(await stored(), 37);
    await press(page, "Delete");
    await sees(page, "This deletes 37 messages and 2 consumers.");
    await confirm(page, "Delete the stream");
    await sees(page, "There are no streams.");
    await close(page);
  },
};

await run(cases, WORK_CONFIG);
