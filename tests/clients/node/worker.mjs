// A worker that uses nats.js as any application does. tests/cluster/scenarios/ordering.rs describes its input and output.

import { writeSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { jetstream } from "@nats-io/jetstream";
import { connect } from "@nats-io/transport-node";

process.stdin.on("end", () => process.exit(0)).resume();
const js = jetstream(await connect({ servers: process.argv[2].split(",") }));
const consumer = await js.consumers.get("EVENTS", "workers");
for await (const message of await consumer.consume()) {
  const report = (step) => writeSync(1, `node ${message.seq} ${step}\n`);
  report("begun");
  const [fate] = message.string().split(" ");
  if (fate === "crash") {
    report("failed");
    process.exit(1);
  }
  if (fate === "retry" && !message.redelivered) {
    report("failed");
    message.nak();
    continue;
  }
  if (fate === "slow") await sleep(200);
  report("done");
  message.ack();
}
