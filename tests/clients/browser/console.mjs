// The console as people use it: in a headless Chromium, by mouse and by keyboard, in wide and narrow windows. SCREENSHOTS names a
// folder for pictures of it; CHROMIUM the browser, where it is not `chromium` on the path.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { readFileSync } from "node:fs";
import { createRequire } from "node:module";
import { join } from "node:path";
import { jetstream, jetstreamManager } from "@nats-io/jetstream";
import { connect } from "@nats-io/transport-node";
import { chromium } from "playwright-core";
import { eventually, run } from "./harness.mjs";

const AXE = readFileSync(createRequire(import.meta.url).resolve("axe-core/axe.min.js"), "utf8");
const WINDOWS = [{ size: [1280, 900], scheme: "light" }, { size: [360, 740], scheme: "dark" }];
const FLAGS = ["--disable-quic", "--disable-background-networking", "--disable-component-update", "--disable-sync", "--no-first-run"];

const CONFIG = `
  server_name: north
  http: "127.0.0.1:-1"
  http_console_messages: true
  accounts {
    SHOP {
      jetstream: enabled
      users: [
        { user: clerk, password: "s3cret-word" }
        { user: guest, password: guest, permissions: { publish: { deny: "$JS.API.STREAM.MSG.GET.>" } } }
      ]
    }
    OTHER { users: [{ user: other, password: other }] }
  }
  no_auth_user: clerk
`;

const browser = await chromium.launch({ executablePath: path(), args: FLAGS });

/** The browser's file: playwright takes no name to be looked up. */
function path() {
  return execFileSync("sh", ["-c", 'command -v "$0"', process.env.CHROMIUM ?? "chromium"], { encoding: "utf8" }).trim();
}

/** Opens the console; fails when it says anything on the browser's console or asks another host. */
async function open(server, { size, scheme } = WINDOWS[0]) {
  const [width, height] = size;
  const context = await browser.newContext({ viewport: { width, height }, colorScheme: scheme, reducedMotion: "reduce" });
  const page = await context.newPage();
  const origin = new URL(server.ports.monitoring[0]).origin;
  page.complaints = [];
  page.on("pageerror", (error) => page.complaints.push(String(error)));
  page.on("console", (line) => line.type() !== "log" && page.complaints.push(line.text()));
  page.on("request", (request) => new URL(request.url()).origin === origin || page.complaints.push(request.url()));
  await page.goto(`${origin}/ui`);
  await page.getByText("Healthy", { exact: true }).waitFor();
  return page;
}

async function picture(page, name) {
  if (process.env.SCREENSHOTS) await page.screenshot({ path: join(process.env.SCREENSHOTS, `${name}.png`), fullPage: true });
}

/** Rules of accessibility that the page breaks as it is now. */
async function violations(page) {
  await page.evaluate(AXE);
  return page.evaluate(async () => (await window.axe.run()).violations.map((v) => [v.id, v.nodes.map((n) => n.html)]));
}

/** Streams, one consumer that works and one that nobody asks. */
async function fill(nc) {
  const manager = await jetstreamManager(nc);
  const js = jetstream(nc);
  await manager.streams.add({ name: "ORDERS", subjects: ["orders.>"], description: "Every order of the shop" });
  await manager.streams.add({ name: "VISITS", subjects: ["visits.>"], storage: "memory", max_msgs: 1000 });
  await manager.consumers.add("ORDERS", { durable_name: "billing", ack_policy: "explicit" });
  await manager.consumers.add("ORDERS", { durable_name: "shipping", ack_policy: "explicit" });
  for (let n = 1; n <= 45; n += 1) await js.publish("orders.eu", JSON.stringify({ order: n, shoes: "<b>red</b>" }));
  await js.publish("visits.home", new Uint8Array([0, 255, 1]));
  const billing = await js.consumers.get("ORDERS", "billing");
  for await (const m of await billing.fetch({ max_messages: 45 })) await m.ackAck();
}

const cases = {
  async shows_who_is_stalled_to_everybody_in_every_window(nc, server) {
    await fill(nc);
    for (const shown of WINDOWS) {
      const page = await open(server, shown);
      const stalled = page.locator("#troubles li", { hasText: "Consumer shipping of ORDERS" });
      await stalled.getByText("No client asks for messages.").waitFor();
      assert.match(await stalled.innerText(), /45 messages wait/);
      assert.equal(await page.locator("#troubles li").count(), 1);
      await page.getByRole("row", { name: /^ORDERS SHOP 45/ }).waitFor();
      await page.getByRole("row", { name: /^billing ORDERS · SHOP up to date 0/ }).waitFor();
      await page.getByRole("row", { name: /^north this server/ }).waitFor();
      await page.getByRole("button", { name: "ORDERS", exact: true }).click();
      await page.getByText("Every order of the shop").waitFor();
      const [inner, all] = await page.evaluate(() => [window.innerWidth, document.documentElement.scrollWidth]);
      assert.ok(all <= inner, `${all} pixels in a window of ${inner}`);
      const text = await page.locator("html").innerHTML();
      assert.ok(!text.includes("s3cret-word"));
      await picture(page, `console-${shown.size[0]}-${shown.scheme}`);
      assert.deepEqual(await violations(page), []);
      await page.getByRole("button", { name: "Look at messages" }).click();
      assert.deepEqual(await violations(page), []);
      assert.deepEqual(page.complaints, []);
      await page.context().close();
    }
  },

  async names_the_server_that_serves_a_consumer(nc, server) {
    await fill(nc);
    const page = await open(server);
    // The pages of a follower: it has the consumers, and another server serves them and knows their backlog.
    const change = (path, edit) => page.route(path, async (route) => {
      const json = await (await route.fetch()).json();
      edit(json);
      await route.fulfill({ json });
    });
    await change(/slowz/, (slowz) => { slowz.consumers = []; });
    await change(/jsz/, (jsz) => {
      const streams = jsz.account_details.flatMap((account) => account.stream_detail ?? []);
      for (const consumer of streams.flatMap((stream) => stream.consumer_detail ?? [])) {
        Object.assign(consumer, { cluster: { leader: "south" }, num_pending: 0 });
      }
    });
    await page.getByRole("row", { name: /^shipping ORDERS · SHOP served by south –/ }).waitFor();
    await page.getByText("Nothing is slow or stalled on this server.").waitFor();
    await page.context().close();
  },

  async works_by_keyboard(nc, server) {
    await fill(nc);
    const page = await open(server);
    const press = (key) => page.keyboard.press(key);
    const focused = () => page.evaluate(() => document.activeElement.textContent);
    await press("Tab");
    assert.match(await focused(), /^Skip to/);
    const reach = async (name) => {
      for (let n = 0; n < 60 && (await focused()) !== name; n += 1) await press("Tab");
      assert.equal(await focused(), name);
    };
    await reach("Messages");
    await press("Enter");
    await page.locator('#streams th[aria-sort="descending"]').getByText("Messages").waitFor();
    await reach("ORDERS");
    await press("Enter");
    // Fresh figures leave the focus where it is.
    const rounds = () => page.evaluate(() => performance.getEntriesByName(new URL("varz", location).href).length);
    const before = await rounds();
    await eventually("two more rounds", async () => (await rounds()) >= before + 2, 20_000);
    assert.equal(await focused(), "ORDERS");
    await reach("Look at messages");
    await press("Enter");
    await page.locator("#user:focus").waitFor();
    await press("Escape");
    assert.equal(await focused(), "Look at messages");
  },

  async shows_messages_to_who_may_read_them(nc, server) {
    await fill(nc);
    const page = await open(server);
    await page.getByRole("button", { name: "ORDERS", exact: true }).click();
    await page.getByRole("button", { name: "Look at messages" }).click();
    const log_in = async (user, secret) => {
      await page.getByLabel("User").fill(user);
      await page.getByLabel("Password or token").fill(secret);
      await page.getByRole("button", { name: "Show messages" }).click();
    };
    for (const [user, secret, refusal] of [
      ["clerk", "wrong", "Authorization Violation."],
      ["other", "other", 'This user belongs to the account "OTHER".'],
      ["guest", "guest", 'Permissions Violation for Publish to "$JS.API.STREAM.MSG.GET.ORDERS".'],
    ]) {
      await log_in(user, secret);
      await page.getByRole("alert").filter({ hasText: refusal }).waitFor();
      assert.equal(await page.locator("#messages li").count(), 0);
    }
    await log_in("clerk", "s3cret-word");
    await page.getByText('{"order":45,"shoes":"<b>red</b>"}').waitFor();
    assert.equal(await page.locator("#messages li").count(), 20);
    await page.locator("#older:focus").waitFor();
    await picture(page, "console-messages");
    await page.getByRole("button", { name: "Older" }).click();
    await page.getByText('"order":6,').waitFor();
    await page.getByRole("button", { name: "Log out" }).click();
    assert.equal(await page.locator("#messages li").count(), 0);
  },

  async asks_for_a_login_whoever_connects(nc, server) {
    await fill(nc);
    const ask = async (body, type = "application/json") => {
      const url = new URL("ui/messages", server.ports.monitoring[0]);
      const answer = await fetch(url, { method: "POST", headers: { "Content-Type": type }, body: JSON.stringify(body) });
      assert.equal(answer.headers.get("access-control-allow-origin"), null);
      return [answer.status, await answer.json()];
    };
    const wanted = { account: "SHOP", stream: "ORDERS", from: 1 };
    // Clients that say nothing are clerks here, but nobody at the console is.
    for (const login of [{}, { user: "clerk" }, { user: "", password: "" }, { user: "nobody", password: "x" }, { token: "x" }]) {
      const [status, { messages }] = await ask({ ...wanted, ...login });
      assert.deepEqual([status, messages], [401, undefined], JSON.stringify(login));
    }
    const login = { user: "clerk", password: "s3cret-word" };
    assert.equal((await ask({ ...wanted, ...login }, "text/plain"))[0], 415);
    assert.equal((await ask({ ...wanted, ...login, stream: "ORDERS x\r\nPUB a 0" }))[0], 400);
    assert.equal((await ask({ ...wanted, ...login, stream: "NONE" }))[0], 404);
    const [status, { messages }] = await ask({ ...wanted, ...login, from: 44 });
    assert.deepEqual([status, messages.map((m) => m.seq)], [200, [44, 45]]);
    const { connections } = await (await fetch(new URL("connz", server.ports.monitoring[0]))).json();
    assert.equal(connections.length, 1, "the console's connections end with its requests");
  },

  async is_off_where_the_configuration_says_so(_, server) {
    await server.kill();
    server.config = CONFIG.replace("http_console_messages: true", "http_console: false");
    await server.start();
    for (const path of ["ui", "ui/console.js", "ui/messages"]) {
      assert.equal((await fetch(new URL(path, server.ports.monitoring[0]))).status, 404);
    }
    const index = await (await fetch(server.ports.monitoring[0])).text();
    assert.ok(!index.includes("./ui"));
    server.config = "http: \"127.0.0.1:-1\"\nhttp_console_messages: true";
    await server.kill();
    await server.start();
    const open = await connect({ servers: server.url });
    await fill(open);
    await open.close();
    const answer = await (await fetch(new URL("ui/messages", server.ports.monitoring[0]))).json();
    assert.deepEqual(answer, { available: false, reason: "Messages are shown to users only, and this server has none." });
  },
};

await run(cases, CONFIG);
