"""The pause probe of nats-py, with default options. tests/cluster/probes.rs describes its arguments and output."""

import asyncio
import itertools
import os
import sys

import nats

NAME = "python"
INTERVAL = 0.02


def report(role, text):
    print(role, text, flush=True)


async def write(role, send):
    for number in itertools.count():
        try:
            await send(str(number).encode())
            report(role, number)
        except (nats.errors.Error, asyncio.TimeoutError) as error:
            report(role, f"failed {error!r}")
        await asyncio.sleep(INTERVAL)


async def pull(subscription):
    """nats-py has no Consume: workers call fetch in a loop."""
    while True:
        try:
            messages = await subscription.fetch()
        except (nats.errors.Error, asyncio.TimeoutError):
            await asyncio.sleep(INTERVAL)
            continue
        for message in messages:
            report("pull", message.data.decode())
            await message.ack()


async def watch(watcher):
    async for entry in watcher:
        if entry is not None:
            report("watch", entry.value.decode())


def handler(role):
    async def handle(message):
        report(role, message.data.decode())

    return handle


async def available(request):
    """Repeats a step of the set-up while a server that has just restarted answers 503."""
    while True:
        try:
            return await request()
        except nats.js.errors.ServiceUnavailableError:
            await asyncio.sleep(INTERVAL)


async def main():
    js = (await nats.connect(sys.argv[1])).jetstream()
    bucket = await available(lambda: js.key_value(NAME))
    await available(lambda: js.subscribe(NAME, stream=NAME, durable="push", cb=handler("push")))
    await available(lambda: js.subscribe(NAME, stream=NAME, ordered_consumer=True, cb=handler("ordered")))
    work = asyncio.gather(
        pull(await js.pull_subscribe_bind("pull", NAME)),
        watch(await available(bucket.watchall)),
        write("publish", lambda number: js.publish(NAME, number)),
        write("put", lambda number: bucket.put("key", number)),
    )
    asyncio.get_running_loop().add_reader(sys.stdin, os._exit, 0)
    await work


asyncio.run(main())
