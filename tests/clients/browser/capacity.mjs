// The console's pages of capacity, servers, accounts, clients, MQTT and tiers, and charts that are filled before a browser opens them.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { mkdtemp, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { promisify } from "node:util";
import { jetstream, jetstreamManager } from "@nats-io/jetstream";
import { connect } from "@nats-io/transport-node";
import { Server, eventually, run } from "./harness.mjs";
import { API_OPTIONS, CLERK, CONFIG, MARKUP, WAIT_MS, api, close, follow, freePorts, inspect, open, picture, row, seeMore } from "./console-harness.mjs";

/** @typedef {import("./console-harness.mjs").Connection} Connection */

const LIMITED = CONFIG.replace("jetstream: enabled", "jetstream { max_file: 1MB, max_streams: 10 }");
const SLOT_MS = 10_000;

/** @type {Record<string, (nc: Connection, server: Server) => Promise<void>>} */
const cases = {
  async shows_what_is_used_of_a_limit(nc, server) {
    await (await jetstreamManager(nc, API_OPTIONS)).streams.add({ name: "ORDERS", subjects: ["orders"] });
    const js = jetstream(nc, API_OPTIONS);
    await assert.rejects(async () => { for (;;) await js.publish("orders", "x".repeat(50_000)); }, /resource limits exceeded/);
    const page = await open(server);
    await page.locator("#headline").getByText("Stream ORDERS refuses messages · account SHOP is near a limit").waitFor();
    await inspect(page, "findings");
    await page.locator("#findings").getByRole("link", { name: "SHOP" }).click();
    await row(page, /^Storage 9\d\d KiB 1.0 MiB 9\d %/);
    await page.getByRole("heading", { name: "SHOP" }).waitFor();
    await row(page, /^ORDERS/);
    await row(page, /north SHOP ?clerk/);
    await inspect(page, "account");
    await follow(page, "Capacity");
    await row(page, /^SHOP Streams 1 10 10 %/);
    await row(page, /^north Connections 1 65,536/);
    await inspect(page, "capacity");
    await page.setViewportSize({ width: 390, height: 740 });
    await picture(page, "capacity-narrow");
    await follow(page, "north");
    await page.getByRole("heading", { name: "north" }).waitFor();
    await row(page, /^Storage 9\d\d KiB/);
    await inspect(page, "server-narrow");
    await close(page);
  },

  async shows_a_client_of_another_server_and_why_it_left() {
    const ports = await freePorts(2);
    const routes = ports.map((port) => `"nats://127.0.0.1:${port}"`);
    const servers = ["a", "b"].map((name, at) =>
      new Server(`${CONFIG.replace("north", name)}cluster { name: c, listen: "127.0.0.1:${ports[at]}", routes: [${routes}] }`));
    try {
      await Promise.all(servers.map((server) => server.start()));
      const nc = await connect({ servers: servers[1].url, name: MARKUP, reconnect: false });
      nc.subscribe("jobs.<b>", { queue: "workers" });
      await nc.flush();
      const page = await open(servers[0], "#/clients");
      await page.getByText("No clients are shown. Those of other servers may need a login.").waitFor();
      await seeMore(page, CLERK);
      await page.getByRole("link", { name: MARKUP }).press("Enter");
      await page.getByRole("heading", { name: MARKUP }).waitFor();
      await row(page, /^jobs\.<b> workers 0/);
      await inspect(page, "client");
      await nc.close();
      await page.getByText(/UTC: Client Closed/).waitFor();
      await follow(page, "Clients");
      await row(page, /Client Closed b SHOP/);
      assert.match((await api(servers[0], "client?server=b&cid=99999", CLERK)).error, /does not remember/);
      assert.match((await api(servers[0], "client?server=none&cid=1", CLERK)).error, /does not remember/);
      await close(page);
    } finally {
      await Promise.all(servers.map((server) => server.remove()));
    }
  },

  async shows_mqtt_sessions_and_groups() {
    const [port] = await freePorts(1);
    const server = new Server(`${CONFIG}mqtt { listen: "127.0.0.1:${port}" }`);
    /** @type {(program: string, ...more: string[]) => Promise<unknown>} */
    const mosquitto = (program, ...more) => promisify(execFile)(program, ["-h", "127.0.0.1", "-p", `${port}`, "-q", "1", ...more]);
    try {
      await server.start();
      await mosquitto("mosquitto_sub", "-i", MARKUP, "-c", "-E", "-t", "jobs/a", "-t", "$share/workers/jobs/#");
      for (const topic of ["jobs/a", "jobs/b"]) await mosquitto("mosquitto_pub", "-t", topic, "-m", "x");
      const page = await open(server, "#/mqtt");
      await page.getByRole("link", { name: MARKUP }).waitFor();
      await row(page, /not connected 1 2/);
      await row(page, /workers\/jobs\/#.* 2 0 of 1/);
      await inspect(page, "mqtt");
      await close(page);
    } finally {
      await server.remove();
    }
  },

  async shows_a_tier_and_its_requests() {
    const bucket = await mkdtemp(join(tmpdir(), "bucket-"));
    const server = new Server(`${CONFIG}jetstream { tiers { cold { url: "file://${bucket}", upload_interval: "100ms" } } }`);
    try {
      await server.start();
      const nc = await connect({ servers: server.url });
      await (await jetstreamManager(nc, API_OPTIONS)).streams.add({ name: "ORDERS", subjects: ["orders"], metadata: { "natterjack.tier": "cold" } });
      await jetstream(nc, API_OPTIONS).publish("orders", "x");
      await nc.close();
      const page = await open(server, "#/streams");
      await follow(page, "ORDERS");
      await page.getByText("up to sequence 1,").waitFor();
      await page.getByText(/ B in 1 piece/).waitFor();
      await inspect(page, "tier");
      await follow(page, "Servers");
      await follow(page, "north");
      await row(page, /^cold \d+ [1-9]/);
      await inspect(page, "tier-requests");
      await close(page);
    } finally {
      await server.remove();
      await rm(bucket, { recursive: true });
    }
  },

  async has_charts_of_the_time_before_it_was_opened(nc, server) {
    await (await jetstreamManager(nc, API_OPTIONS)).streams.add({ name: "ORDERS", subjects: ["orders"] });
    const [js, slot] = [jetstream(nc, API_OPTIONS), () => Math.floor(Date.now() / SLOT_MS)];
    const first = slot();
    await eventually("two samples", () => js.publish("orders", "x").then(() => slot() > first + 1 && Date.now() % SLOT_MS > 2000), WAIT_MS);
    // These are the first requests, so all samples but the latest are from the server's recording.
    for (const [path, series] of [["overview", 2], ["stream?account=SHOP&name=ORDERS", 0], ["server?name=north", 0]]) {
      const { history } = await api(server, path);
      assert.ok(history.some(([time, values]) => time % SLOT_MS === 0 && values[series] > 0), JSON.stringify([path, history]));
    }
    const page = await open(server);
    await page.locator(".tile", { hasText: "Writes to streams" }).locator("polyline").first().waitFor({ state: "attached" });
    await close(page);
  },
};

await run(cases, LIMITED);
