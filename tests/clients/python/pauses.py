"""The pause probe of nats-py, with default options. tests/cluster/probes.rs describes its arguments and output."""

import asyncio
import itertools
import os
import sys
from collections.abc import Awaitable, Callable
from typing import TypeVar

import nats
from nats.aio.msg import Msg
from nats.js import JetStreamContext
from nats.js.kv import KeyValue

T = TypeVar("T")
NAME = "python"
INTERVAL = 0.02


def report(role: str, text: object) -> None:
    print(role, text, flush=True)


async def next_tick() -> None:
    """Waits for the next multiple of INTERVAL, which paces the load."""
    loop = asyncio.get_running_loop()
    tick = asyncio.Event()
    loop.call_later(INTERVAL - loop.time() % INTERVAL, tick.set)
    await tick.wait()


async def write(role: str, send: Callable[[bytes], Awaitable[object]]) -> None:
    async def one(number: int) -> None:
        try:
            await send(str(number).encode())
            report(role, number)
        except (nats.errors.Error, asyncio.TimeoutError) as error:
            report(role, f"failed {error!r}")

    # The event loop keeps only weak references to tasks.
    running: set[asyncio.Task[None]] = set()
    for number in itertools.count():
        task = asyncio.create_task(one(number))
        running.add(task)
        task.add_done_callback(running.discard)
        await next_tick()


async def pull(subscription: JetStreamContext.PullSubscription) -> None:
    """nats-py has no Consume: workers call fetch in a loop."""
    while True:
        try:
            messages = await subscription.fetch()
        except (nats.errors.Error, asyncio.TimeoutError):
            await next_tick()
            continue
        for message in messages:
            report("pull", message.data.decode())
            await message.ack()


async def watch(watcher: KeyValue.KeyWatcher) -> None:
    async for entry in watcher:
        if entry is not None:
            report("watch", entry.value.decode())


def handler(role: str) -> Callable[[Msg], Awaitable[None]]:
    async def handle(message: Msg) -> None:
        report(role, message.data.decode())

    return handle


async def available(request: Callable[[], Awaitable[T]]) -> T:
    """Repeats a step of the set-up while a server that has just restarted answers 503."""
    while True:
        try:
            return await request()
        except nats.js.errors.ServiceUnavailableError:
            await next_tick()


async def main() -> None:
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
