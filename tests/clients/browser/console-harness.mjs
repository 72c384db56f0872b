// What the console's tests share: a headless Chromium, a server's configuration, and the steps that people take.
//
// SCREENSHOTS names a folder for pictures, CONSOLE_FILES a folder to serve the console's files from instead of the binary,
// and CHROMIUM the browser, where it is not `chromium` on the path.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { existsSync, readFileSync } from "node:fs";
import { createRequire } from "node:module";
import { createServer } from "node:net";
import { join } from "node:path";
import { jetstream, jetstreamManager } from "@nats-io/jetstream";
import { nkeys } from "@nats-io/transport-node";
import { chromium } from "playwright-core";

/** @typedef {import("./harness.mjs").Server} Server */
/** @typedef {import("playwright-core").Page & {complaints: string[]}} Page */
/** @typedef {import("@nats-io/transport-node").NatsConnection} Connection */

const AXE = readFileSync(createRequire(import.meta.url).resolve("axe-core/axe.min.js"), "utf8");
const FLAGS = ["--disable-quic", "--disable-background-networking", "--disable-component-update", "--disable-sync", "--no-first-run"];
export const WAIT_MS = 60_000;
export const API_OPTIONS = { timeout: WAIT_MS };
export const MARKUP = "<img src=x onerror=alert(1)>";
export const KEY_USER = nkeys.createUser();

export const ACCOUNTS = `
  accounts {
    SHOP {
      jetstream: enabled
      users: [
        { user: clerk, password: "s3cret-word" }
        { nkey: ${KEY_USER.getPublicKey()} }
        { user: guest, password: guest, permissions: { publish: { deny: ["$JS.API.STREAM.MSG.GET.>", "$JS.API.STREAM.PURGE.>"] } } }
        { user: reader, password: reader, permissions: {
          publish: ["$JS.API.STREAM.INFO.KV_config", "$JS.API.DIRECT.GET.KV_config.$KV.config.theme"], subscribe: "mine.>" } }
      ]
    }
    OTHER { users: [{ user: other, password: other }] }
    SYS { users: [{ user: sys, password: sys }] }
  }
  system_account: SYS
  no_auth_user: clerk
`;
export const CONSOLE = 'http: "127.0.0.1:-1"\nhttp_console_messages: true\n';
export const CONFIG = `server_name: north\n${CONSOLE}http_console_actions: true\n${ACCOUNTS}`;
export const CLERK = { user: "clerk", password: "s3cret-word" };
export const SYS = { user: "sys", password: "sys" };

// Playwright takes no name to be looked up.
const executablePath = execFileSync("sh", ["-c", 'command -v "$0"', process.env.CHROMIUM ?? "chromium"], { encoding: "utf8" }).trim();
const browser = await chromium.launch({ executablePath, args: FLAGS });

/**
 * Opens the console. `complaints` collects script errors, policy violations, and requests to other hosts or with secrets.
 * @type {(server: Server, hash?: string) => Promise<Page>}
 */
export async function open(server, hash = "") {
  const context = await browser.newContext({ viewport: { width: 1280, height: 800 }, timezoneId: "UTC", locale: "en-GB" });
  context.setDefaultTimeout(WAIT_MS);
  const page = Object.assign(await context.newPage(), { complaints: [] });
  const origin = new URL(server.ports.monitoring[0]).origin;
  page.on("pageerror", (error) => page.complaints.push(String(error)));
  page.on("console", (line) => line.type() === "error" && !/status of 40[01349]/.test(line.text()) && page.complaints.push(line.text()));
  page.on("request", (request) => {
    const isLeak = request.url().includes(CLERK.password) || /SU[A-Z2-7]{56}/.test(request.postData() ?? "");
    if (isLeak || new URL(request.url()).origin !== origin) page.complaints.push(request.url());
  });
  if (process.env.CONSOLE_FILES) {
    const fileOf = (url) => join(process.env.CONSOLE_FILES, url.pathname.slice("/ui/".length) || "console.html");
    await page.route((url) => existsSync(fileOf(url)), async (route) =>
      route.fulfill({ response: await route.fetch(), status: 200, path: fileOf(new URL(route.request().url())) }));
  }
  await page.goto(`${origin}/ui${hash}`);
  return page;
}

/** @type {(page: Page) => Promise<void>} */
export async function close(page) {
  assert.deepEqual(page.complaints, []);
  await page.unrouteAll({ behavior: "ignoreErrors" });
  await page.context().close();
}

/** Takes the page's picture, and checks that it fits its window. @type {(page: Page, name: string) => Promise<void>} */
export async function picture(page, name) {
  if (process.env.SCREENSHOTS) await page.screenshot({ path: join(process.env.SCREENSHOTS, `${name}.png`), fullPage: true });
  const [inner, all] = await page.evaluate(() => [window.innerWidth, document.documentElement.scrollWidth]);
  assert.ok(all <= inner, `${name}: ${all} pixels in a window of ${inner}`);
}

/** Also checks the rules of accessibility, which takes a while. @type {(page: Page, name: string) => Promise<void>} */
export async function inspect(page, name) {
  await picture(page, name);
  if (!(await page.evaluate(() => "axe" in window))) await page.evaluate(AXE);
  const violations = await page.evaluate(async () =>
    (await window.axe.run({ resultTypes: ["violations"] })).violations.map((v) => [v.id, v.nodes.map((n) => n.html)]));
  assert.deepEqual(violations, [], name);
}

/** @type {(page: Page, name: string) => Promise<void>} */
export const press = (page, name) => page.getByRole("button", { name, exact: true }).last().click();
/** @type {(page: Page, name: string) => Promise<void>} */
export const follow = (page, name) => page.getByRole("link", { name: new RegExp(`^${name}`) }).first().click();
/** @type {(page: Page, name: RegExp) => Promise<void>} */
export const row = (page, name) => page.getByRole("row", { name }).waitFor();

/** Asks the console, with a login or without. @type {(server: Server, path: string, login?: object) => Promise<any>} */
export async function api(server, path, login) {
  const headers = login && { "Natterjack-Ticket": (await post(server, { op: "login", ...login }, undefined, "ui/view"))[1].ticket };
  return (await fetch(new URL(`ui/api/${path}`, server.ports.monitoring[0]), { headers })).json();
}

/** @type {(server: Server, body: object, type?: string, path?: string) => Promise<[number, any]>} */
export async function post(server, body, type = "application/json", path = "ui/messages") {
  const url = new URL(path, server.ports.monitoring[0]);
  const answer = await fetch(url, { method: "POST", headers: { "Content-Type": type }, body: JSON.stringify(body) });
  assert.equal(answer.headers.get("access-control-allow-origin"), null);
  return [answer.status, await answer.json()];
}

/** Polls a subject that is followed. @type {(server: Server, body: object) => Promise<[number, any]>} */
export const poll = (server, body) => post(server, body, undefined, "ui/feed");

/** @type {(page: Page, user: string, secret: string) => Promise<void>} */
export async function logIn(page, user, secret) {
  await page.getByLabel("User", { exact: true }).fill(user);
  await page.getByLabel("Password or token").fill(secret);
  await press(page, "Log in");
}

/** Logs in for the view of other servers. @type {(page: Page, login: {user: string, password: string}) => Promise<void>} */
export async function seeMore(page, { user, password }) {
  await press(page, "Log in to see more");
  await logIn(page, user, password);
  await page.getByRole("dialog").waitFor({ state: "detached" });
}

/** @type {(page: Page, start: () => Promise<void>) => Promise<Buffer>} */
export async function downloaded(page, start) {
  const [download] = await Promise.all([page.waitForEvent("download"), start()]);
  return readFileSync(await download.path());
}

/** The stream ORDERS with 45 messages, one consumer that works and one that nobody asks. @type {(nc: Connection, more?: object) => Promise<void>} */
export async function fill(nc, more = {}) {
  const [manager, js] = [await jetstreamManager(nc, API_OPTIONS), jetstream(nc, API_OPTIONS)];
  await manager.streams.add({ name: "ORDERS", subjects: ["orders.>"], description: "Every order of the shop", ...more });
  await manager.consumers.add("ORDERS", { durable_name: "billing", ack_policy: "explicit" });
  await manager.consumers.add("ORDERS", { durable_name: "shipping", ack_policy: "explicit" });
  for (let n = 1; n <= 45; n += 1) await js.publish(n % 15 ? "orders.eu" : "orders.us", JSON.stringify({ order: n, note: n === 45 ? MARKUP : "boots" }));
  const billing = await js.consumers.get("ORDERS", "billing");
  for await (const m of await billing.fetch({ max_messages: 45 })) await m.ackAck();
}

/** Signs a NATS JWT. @type {(issuer: ReturnType<typeof nkeys.createUser>, subject: string, name: string, nats: object, more?: object) => string} */
export function jwt(issuer, subject, name, nats, more = {}) {
  const claims = { iat: 1, jti: name, iss: issuer.getPublicKey(), sub: subject, name, nats: { ...nats, version: 2 }, ...more };
  const signed = [{ typ: "JWT", alg: "ed25519-nkey" }, claims].map((part) => Buffer.from(JSON.stringify(part)).toString("base64url")).join(".");
  return `${signed}.${Buffer.from(issuer.sign(Buffer.from(signed))).toString("base64url")}`;
}

/** @type {(count: number) => Promise<number[]>} */
export async function freePorts(count) {
  const listeners = Array.from({ length: count }, () => createServer().listen(0, "127.0.0.1"));
  await Promise.all(listeners.map((listener) => new Promise((done) => listener.once("listening", done))));
  const ports = listeners.map((listener) => listener.address().port);
  await Promise.all(listeners.map((listener) => new Promise((done) => listener.close(done))));
  return ports;
}
