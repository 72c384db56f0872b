"""A worker that uses nats-py as any application does. tests/cluster/scenarios/ordering.rs describes its input and output."""

import asyncio
import os
import sys

import nats
from nats.aio.msg import Msg


async def handle(message: Msg) -> None:
    def report(step: str) -> None:
        # One write, since other processes append to the same file.
        os.write(sys.stdout.fileno(), f"python {message.metadata.sequence.stream} {step}\n".encode())

    report("begun")
    fate = message.data.decode().split()[0]
    if fate == "crash":
        report("failed")
        os._exit(1)
    if fate == "retry" and message.metadata.num_delivered == 1:
        report("failed")
        await message.nak()
        return
    if fate == "slow":
        await asyncio.sleep(0.2)
    report("done")
    await message.ack()


async def ignore(_: Exception) -> None:
    """Connections break whenever a server is killed."""


async def main() -> None:
    js = (await nats.connect(sys.argv[1].split(","), error_cb=ignore)).jetstream()
    asyncio.get_running_loop().add_reader(sys.stdin, os._exit, 0)
    subscription = await js.pull_subscribe_bind("workers", "EVENTS")
    while True:
        try:
            for message in await subscription.fetch():
                await handle(message)
        except (nats.errors.Error, asyncio.TimeoutError):
            # A pull fails at once while the consumer has no leader.
            await asyncio.sleep(0.05)


asyncio.run(main())
