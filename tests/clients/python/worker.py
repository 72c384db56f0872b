"""Workers that use nats-py as any application does. tests/cluster/scenarios/ordering.rs describes their input and output."""

import asyncio
import os
import sys

import nats
from nats.aio.msg import Msg
from nats.js import JetStreamContext

WORKERS = 2
RETRY_DELAY = 0.05


async def handle(message: Msg) -> None:
    def report(outcome: str) -> None:
        # One write, since other processes append to the same file.
        os.write(sys.stdout.fileno(), f"python {message.metadata.sequence.stream} {outcome}\n".encode())

    fate = message.data.decode().split()[0]
    if fate == "term":
        report("failed")
        await message.term()
    elif fate == "fail" or (fate == "retry" and message.metadata.num_delivered == 1):
        report("failed")
        await message.nak(delay=RETRY_DELAY)
    else:
        report("done")
        await message.ack()


async def work(js: JetStreamContext) -> None:
    subscription = await js.pull_subscribe_bind("workers", "EVENTS")
    while True:
        try:
            for message in await subscription.fetch(1, timeout=1):
                await handle(message)
        except (nats.errors.Error, asyncio.TimeoutError):
            # A pull fails at once while the consumer has no leader.
            await asyncio.sleep(RETRY_DELAY)


async def ignore(_: Exception) -> None:
    """Connections break whenever a server is killed."""


async def main() -> None:
    js = (await nats.connect(sys.argv[1], error_cb=ignore)).jetstream()
    asyncio.get_running_loop().add_reader(sys.stdin, os._exit, 0)
    await asyncio.gather(*(work(js) for _ in range(WORKERS)))


asyncio.run(main())
