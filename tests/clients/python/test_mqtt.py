"""MQTT as applications use it, with paho-mqtt on one side and nats-py on the other.

Only servers that the script starts are connected to.
"""

import asyncio
import queue
import re

import nats
import paho.mqtt.client as paho

from harness import Server, eventually, flushed, run

MQTT = 'mqtt { listen: "127.0.0.1:-1", ack_wait: "1s" }\n'
USERS = """accounts { A { jetstream: enabled, users: [
  { user: all, password: p }
  { user: some, password: p, permissions: { publish: "ok.>", subscribe: { allow: "ok.>", deny: "ok.secret" } } }
  { user: nats, password: p, allowed_connection_types: [STANDARD] }
] } }
"""
WAIT_SECONDS = 10
QUIET_SECONDS = 0.4


async def port(server, clients="MQTT"):
    """Where the server listens for these clients: its log says so."""
    def found():
        log = (server.dir / "server.log").read_text()
        told = re.findall(rf"Listening for {clients} clients on \w+://127\.0\.0\.1:(\d+)", log)
        return int(told[-1]) if told else None
    return await eventually("the port for MQTT", found)


class Client:
    """A client with a thread of its own; what it hears waits in a queue."""

    def __init__(self, name, clean=True, user=None, password=None, will=None, inflight=20, transport="tcp"):
        self.paho = paho.Client(paho.CallbackAPIVersion.VERSION2, client_id=name, clean_session=clean, transport=transport)
        self.paho.max_inflight_messages_set(inflight)
        self.heard, self.events = queue.Queue(), queue.Queue()
        if user:
            self.paho.username_pw_set(user, password)
        if will:
            self.paho.will_set(**will)
        self.paho.on_message = lambda _, __, m: self.heard.put((m.topic, m.payload, m.qos, m.retain))
        self.paho.on_connect = lambda _, __, flags, code, ___: self.events.put(("connect", code, flags.session_present))
        self.paho.on_disconnect = lambda *_: self.events.put(("disconnect",))
        self.paho.on_subscribe = lambda _, __, ___, codes, ____: self.events.put(("suback", [c.value for c in codes]))

    async def get(self, of, seconds=WAIT_SECONDS):
        """The next entry of a queue."""
        return await asyncio.to_thread(of.get, True, seconds)

    async def connect(self, at):
        """Connects without coming back by itself, and gives the server's answer."""
        self.paho.connect("127.0.0.1", at)
        self.paho.loop_start()
        return await self.get(self.events)

    async def subscribe(self, *filters):
        self.paho.subscribe(list(filters))
        event = await self.get(self.events)
        assert event[0] == "suback", event
        return event[1]

    async def publish(self, topic, payload, qos=0, retain=False):
        """Publishes and waits until that is acknowledged."""
        info = self.paho.publish(topic, payload, qos, retain)
        await asyncio.to_thread(info.wait_for_publish, WAIT_SECONDS)
        assert info.is_published(), f"{topic}: not acknowledged"

    async def hears(self, *expected):
        """The next messages, in any order."""
        heard = [await self.get(self.heard) for _ in expected]
        assert sorted(heard) == sorted(expected), heard

    async def hears_nothing(self):
        try:
            heard = await self.get(self.heard, QUIET_SECONDS)
        except queue.Empty:
            return
        raise AssertionError(f"heard {heard}")

    async def leave(self):
        """Says goodbye."""
        self.paho.disconnect()
        await asyncio.to_thread(self.paho.loop_stop)

    async def vanish(self):
        """Goes without a goodbye."""
        await asyncio.to_thread(self.paho.loop_stop)
        self.paho.socket().close()


async def joined(at, name, **settings):
    client = Client(name, **settings)
    answer = await client.connect(at)
    assert answer[0] == "connect" and answer[1] == 0, answer
    return client


async def case_messages_cross_between_nats_and_mqtt():
    async with Server(MQTT) as server:
        nc = await nats.connect(server.url)
        client = await joined(await port(server), "cross")
        assert await client.subscribe(("from/nats/#", 0), ("+/dot.s/x", 0)) == [0, 0]
        for subject in ("from.nats", "from.nats.a.b", "any.dot//s.x"):
            await nc.publish(subject, b"hi")
        await client.hears(("from/nats", b"hi", 0, False), ("from/nats/a/b", b"hi", 0, False), ("any/dot.s/x", b"hi", 0, False))
        inbox = await nc.subscribe("to.>")
        await flushed(nc)
        for qos in (0, 1, 2):
            await client.publish(f"to/nats/{qos}", b"x" * 5000, qos)
            message = await inbox.next_msg(WAIT_SECONDS)
            assert (message.subject, len(message.data)) == (f"to.nats.{qos}", 5000)
            assert message.headers["Nmqtt-Pub"] == str(qos), message.headers
        await client.leave()
        await nc.close()


async def case_clients_come_by_websocket():
    async with Server(MQTT + 'websocket { listen: "127.0.0.1:-1", no_tls: true, compression: true }\n') as server:
        page = await joined(await port(server, "websocket"), "page", transport="websockets")
        client = await joined(await port(server), "client")
        await page.subscribe(("to/page", 2))
        await client.subscribe(("to/client", 2))
        for qos in (0, 1, 2):
            for size in (0, 100, 200_000):
                await page.publish("to/client", b"x" * size, qos)
                await client.hears(("to/client", b"x" * size, qos, False))
                await client.publish("to/page", b"y" * size, qos)
                await page.hears(("to/page", b"y" * size, qos, False))
        await page.leave()
        await client.leave()


async def case_each_subscription_has_its_qos():
    async with Server(MQTT) as server:
        at = await port(server)
        publisher = await joined(at, "publisher")
        subscribers = [await joined(at, f"subscriber{qos}") for qos in (0, 1, 2)]
        for qos, subscriber in enumerate(subscribers):
            assert await subscriber.subscribe(("q/#", qos)) == [qos]
        for qos in (0, 1, 2):
            for n in range(20):
                await publisher.publish(f"q/{n}", str(qos), qos)
        for granted, subscriber in enumerate(subscribers):
            sent = [(f"q/{n}", str(qos).encode(), min(qos, granted), False) for qos in (0, 1, 2) for n in range(20)]
            await subscriber.hears(*sent)
            await subscriber.hears_nothing()


async def case_many_messages_are_acknowledged_at_once():
    # The default ack_wait: a busy subscriber takes over a second, and would rightly get duplicates.
    async with Server('mqtt { listen: "127.0.0.1:-1" }\n') as server:
        at = await port(server)
        publisher, subscriber = await joined(at, "many", inflight=500), await joined(at, "listener")
        await subscriber.subscribe(("many", 1))
        infos = [publisher.paho.publish("many", str(n), 1) for n in range(3000)]
        heard = [(await subscriber.get(subscriber.heard))[1] for _ in infos]
        assert heard == [str(n).encode() for n in range(3000)], "in their order"
        await asyncio.to_thread(infos[-1].wait_for_publish, WAIT_SECONDS)
        assert all(info.is_published() for info in infos)


async def case_a_session_waits_for_its_client():
    async with Server(MQTT) as server:
        at = await port(server)
        publisher = await joined(at, "publisher")
        away = Client("away", clean=False)
        assert (await away.connect(at))[2] is False
        await away.subscribe(("news/#", 1), ("once", 2), ("live", 0))
        await away.leave()
        for n in range(5):
            await publisher.publish(f"news/{n}", "missed", 1)
        await publisher.publish("once", "missed", 2)
        await publisher.publish("live", "gone", 0)
        away = Client("away", clean=False)
        assert (await away.connect(at))[2] is True
        await away.hears(*[(f"news/{n}", b"missed", 1, False) for n in range(5)], ("once", b"missed", 2, False))
        await publisher.publish("live", "here", 0)
        await away.hears(("live", b"here", 0, False))
        await away.hears_nothing()
        await away.leave()
        fresh = Client("away", clean=True)
        assert (await fresh.connect(at))[2] is False
        await publisher.publish("news/9", "nobody", 1)
        await fresh.hears_nothing()


async def case_sessions_outlive_the_server():
    async with Server(MQTT) as server:
        at = await port(server)
        publisher = await joined(at, "publisher")
        away = await joined(at, "away", clean=False)
        await away.subscribe(("news", 1))
        await away.leave()
        await publisher.publish("news", "kept", 1)
        await publisher.publish("state", "on", 1, True)
        server.kill()
        (server.dir / "server.log").unlink()
        await server.start()
        at = await port(server)
        away = Client("away", clean=False)
        assert (await away.connect(at))[2] is True
        await away.hears(("news", b"kept", 1, False))
        await away.subscribe(("state", 0))
        await away.hears(("state", b"on", 0, True))


async def case_retained_messages_greet_subscribers():
    async with Server(MQTT) as server:
        at = await port(server)
        publisher = await joined(at, "publisher")
        early = await joined(at, "early")
        await early.subscribe(("r/#", 0))
        for topic in ("r", "r/1", "r/2", "other"):
            await publisher.publish(topic, "old", 1, True)
            await publisher.publish(topic, "new", 1, True)
        await early.hears(*[(t, p, 0, False) for t in ("r", "r/1", "r/2") for p in (b"old", b"new")])
        late = await joined(at, "late")
        await late.subscribe(("r/#", 1))
        await late.hears(*[(topic, b"new", 1, True) for topic in ("r", "r/1", "r/2")])
        await publisher.publish("r/1", b"", 1, True)
        await early.hears(("r/1", b"", 0, False))
        last = await joined(at, "last")
        await last.subscribe(("r/#", 0), ("#", 0))
        await last.hears(*[(topic, b"new", 0, True) for topic in ("r", "r/2", "r", "r/2", "other")])
        await last.hears_nothing()


async def case_a_will_is_sent_for_those_who_vanish():
    async with Server(MQTT) as server:
        at = await port(server)
        watcher = await joined(at, "watcher")
        await watcher.subscribe(("will/#", 1))
        for qos in (0, 1, 2):
            will = {"topic": f"will/{qos}", "payload": "gone", "qos": qos, "retain": qos == 1}
            polite = await joined(at, f"polite{qos}", will=will)
            await polite.leave()
            await watcher.hears_nothing()
            rude = await joined(at, f"rude{qos}", will=will)
            await rude.vanish()
            await watcher.hears((f"will/{qos}", b"gone", min(qos, 1), False))
        late = await joined(at, "late")
        await late.subscribe(("will/#", 0))
        await late.hears(("will/1", b"gone", 0, True))


async def case_the_newer_client_keeps_the_id():
    async with Server(MQTT) as server:
        at = await port(server)
        watcher = await joined(at, "watcher")
        await watcher.subscribe(("will", 0), ("out", 1))
        first = await joined(at, "same", clean=False, will={"topic": "will", "payload": "gone"})
        await first.subscribe(("in", 1))
        second = Client("same", clean=False)
        assert await second.connect(at) == ("connect", 0, True)
        assert await first.get(first.events) == ("disconnect",)
        await watcher.publish("in", "x", 1)
        await second.hears(("in", b"x", 1, False))
        await second.publish("out", "y", 1)
        await watcher.hears(("will", b"gone", 0, False), ("out", b"y", 1, False))
        await watcher.hears_nothing()


async def case_users_have_their_permissions():
    async with Server(MQTT + USERS) as server:
        at = await port(server)
        for user, password, code in ((None, None, 5), ("all", "x", 5), ("nats", "p", 5), ("all", "p", 0)):
            client = Client("login", user=user, password=password)
            answer = await client.connect(at)
            # paho gives the codes of MQTT 3.1.1 as those of MQTT 5.
            assert (answer[1] == 0) == (code == 0), (user, answer)
            await client.leave()
        everybody = await joined(at, "all", user="all", password="p")
        await everybody.subscribe(("#", 0))
        some = await joined(at, "some", user="some", password="p")
        codes = await some.subscribe(("ok/a", 0), ("no/a", 0), ("#", 0), ("ok/secret", 1), ("ok/+", 1), ("ok/+/+", 2))
        assert codes == [0, 128, 128, 128, 1, 2], codes
        for qos in (0, 1, 2):
            await some.publish("no/x", "denied", qos)
            await some.publish(f"ok/{qos}", "allowed", qos)
        await everybody.hears(*[(f"ok/{qos}", b"allowed", 0, False) for qos in (0, 1, 2)])
        await some.hears(*[(f"ok/{qos}", b"allowed", min(qos, 1), False) for qos in (0, 1, 2)])
        for qos in (0, 1, 2):
            await everybody.publish("ok/secret", "hidden", qos)
        await some.hears_nothing()


async def case_unsubscribing_ends_messages():
    async with Server(MQTT) as server:
        at = await port(server)
        client = await joined(at, "client")
        await client.subscribe(("a/#", 1), ("b", 2))
        done = asyncio.Event()
        loop = asyncio.get_running_loop()
        client.paho.on_unsubscribe = lambda *_: loop.call_soon_threadsafe(done.set)
        client.paho.unsubscribe(["a/#", "never"])
        await asyncio.wait_for(done.wait(), WAIT_SECONDS)
        for qos in (0, 1, 2):
            await client.publish("a/b", "x", qos)
        await client.publish("b", "y", 2)
        await client.hears(("b", b"y", 2, False))
        await client.hears_nothing()


async def case_qos_2_can_be_switched_off():
    config = 'mqtt { listen: "127.0.0.1:-1", reject_qos2_publish: true, downgrade_qos2_subscribe: true }\n'
    async with Server(config) as server:
        client = await joined(await port(server), "client")
        assert await client.subscribe(("a", 2)) == [1]
        await client.publish("a", "x", 1)
        await client.hears(("a", b"x", 1, False))
        client.paho.publish("a", "y", 2)
        assert await client.get(client.events) == ("disconnect",)


async def case_messages_come_from_other_accounts():
    config = """accounts {
      A { jetstream: enabled, users: [ { user: a, password: p } ], exports: [ { stream: "shared.>" } ] }
      B { jetstream: enabled, users: [ { user: b, password: p } ], imports: [ { stream: { account: A, subject: "shared.>" } } ] }
    }
    """
    async with Server(MQTT + config) as server:
        at = await port(server)
        here = await joined(at, "here", user="b", password="p")
        there = await joined(at, "there", user="a", password="p")
        await here.subscribe(("shared/0", 0))
        await there.publish("shared/0", "x", 0)
        await there.publish("shared/0", "y", 1)
        await here.hears(("shared/0", b"x", 0, False), ("shared/0", b"y", 0, False))


if __name__ == "__main__":
    import sys
    run(sys.modules[__name__])
