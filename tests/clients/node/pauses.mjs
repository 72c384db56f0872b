// The pause probe of nats.js, with default options. tests/cluster/probes.rs describes its arguments and output.

import { setTimeout as sleep } from "node:timers/promises";
import { jetstream } from "@nats-io/jetstream";
import { Kvm } from "@nats-io/kv";
import { connect } from "@nats-io/transport-node";

const NAME = "node";
const INTERVAL_MS = 20;

async function write(role, send) {
  for (let number = 0; ; number++) {
    send(`${number}`).then(
      () => console.log(`${role} ${number}`),
      (error) => console.log(`${role} failed ${error.message}`),
    );
    await sleep(INTERVAL_MS);
  }
}

async function read(role, messages, acks) {
  try {
    for await (const message of messages) {
      console.log(`${role} ${message.string()}`);
      if (acks) message.ack();
    }
  } catch (error) {
    console.log(`${role} failed ${error.message}`);
  }
}

process.stdin.on("end", () => process.exit(0)).resume();
const connection = await connect({ servers: process.argv[2] });
const js = jetstream(connection);
const bucket = await new Kvm(connection).open(NAME);
read("pull", await (await js.consumers.get(NAME, "pull")).consume(), true);
read("push", await (await js.consumers.getPushConsumer(NAME, "push")).consume(), true);
read("ordered", await (await js.consumers.get(NAME)).consume(), false);
read("watch", await bucket.watch(), false);
write("publish", (number) => js.publish(NAME, number));
write("put", (number) => bucket.put("key", number));
