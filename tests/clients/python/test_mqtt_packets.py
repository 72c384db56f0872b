"""Statements of the MQTT 3.1.1 standard as packets: what a client sends, and what it gets.

A statement is named by its number in the standard. Each runs on a connection of its own, to a server that the script starts.
"""

import asyncio
import struct
import time

from harness import Server, run
from test_mqtt import MQTT, port

CLOSED = "closed"
QUIET_SECONDS = 0.25


def number(n):
    return struct.pack(">H", n)


def text(value):
    value = value if isinstance(value, bytes) else value.encode()
    return number(len(value)) + value


def packet(first, *parts):
    body, length = b"".join(parts), b""
    left = len(body)
    while True:
        left, low = divmod(left, 128)
        length += bytes([low | (128 if left else 0)])
        if not left:
            return bytes([first]) + length + body


def connect(*payload, flags=2, name="MQTT", version=4, first=0x10, keep_alive=0):
    fields = [text(field) for field in payload or ("id",)]
    return packet(first, text(name), bytes([version, flags]), number(keep_alive), *fields)


def publish(first, topic, *rest):
    return packet(first, text(topic), *rest)


def subscribe(identifier, *filters, first=0x82):
    return packet(first, number(identifier), *(text(topic) + bytes([qos]) for topic, qos in filters))


def unsubscribe(identifier, *filters, first=0xA2):
    return packet(first, number(identifier), *(text(topic) for topic in filters))


PING, PONG, GOODBYE = b"\xc0\0", "d000", b"\xe0\0"
REFUSED = "2002000{} closed"

# Statement, what the client sends first, what it gets.
FIRST = [
    ("3.1.0-1 PINGREQ first", PING, CLOSED),
    ("3.1.0-1 PUBLISH first", publish(0x30, "a", b"x"), CLOSED),
    ("3.1.0-1 a web request", b"GET / HTTP/1.1\r\n\r\n", CLOSED),
    ("3.1.2-1 another protocol", connect(name="XXXX"), CLOSED),
    ("3.1.2-1 the protocol before", connect(name="MQIsdp", version=3), CLOSED),
    ("3.1.2-2 another version", connect(version=6), REFUSED.format(1)),
    ("3.1.2-3 the reserved flag", connect(flags=3), CLOSED),
    ("3.1.2-13 QoS of no will", connect(flags=2 | 8), CLOSED),
    ("3.1.2-14 a will with QoS 3", connect("i", "w", "m", flags=2 | 4 | 24), CLOSED),
    ("3.1.2-15 no will to retain", connect(flags=2 | 32), CLOSED),
    ("3.1.2-20 no user where one is said to be", connect("i", flags=2 | 128), CLOSED),
    ("3.1.2-22 a password of nobody", connect("i", "p", flags=2 | 64), CLOSED),
    ("3.1.3-4 an id that is no text", connect(b"\xff"), REFUSED.format(2)),
    ("3.1.3-6 no id", connect(""), "20020000"),
    ("3.1.3-8 no id for a session that stays", connect("", flags=0), REFUSED.format(2)),
    ("3.1.3-5 an id with any characters", connect("a.b >"), "20020000"),
    ("3.1.3-10 a will for no text", connect("i", b"\xff", "m", flags=6), CLOSED),
    ("3.1.3-11 a user that is no text", connect("i", b"\xff", flags=2 | 128), REFUSED.format(4)),
    ("2.2.2-2 flags of CONNECT", connect(first=0x12), CLOSED),
    ("a length of five bytes", b"\x10\xff\xff\xff\xff\x7f", CLOSED),
]

# The same for a client that is connected.
THEN = [
    ("3.1.0-2 a second CONNECT", connect("again"), CLOSED),
    ("a packet of servers", packet(0x20, b"\0\0"), CLOSED),
    ("2.2.2-2 flags of PINGREQ", b"\xc1\0", CLOSED),
    ("2.2.2-2 flags of PUBACK", packet(0x42, number(1)), CLOSED),
    ("3.6.1-1 flags of PUBREL", packet(0x60, number(1)), CLOSED),
    ("3.8.1-1 flags of SUBSCRIBE", subscribe(1, ("a", 0), first=0x80), CLOSED),
    ("3.10.1-1 flags of UNSUBSCRIBE", unsubscribe(1, "a", first=0xA0), CLOSED),
    ("3.14.1-1 flags of DISCONNECT", b"\xe1\0", CLOSED),
    ("3.3.1-4 QoS 3", publish(0x36, "a", number(1), b"x"), CLOSED),
    ("2.3.1-1 PUBLISH without a number", publish(0x32, "a", number(0), b"x"), CLOSED),
    ("2.3.1-1 SUBSCRIBE without a number", subscribe(0, ("a", 0)), CLOSED),
    ("3.3.2-1 a topic that is no text", publish(0x30, b"\xff"), CLOSED),
    ("1.5.3-2 a null character", publish(0x30, "a\0b"), CLOSED),
    ("3.3.2-2 wildcards in a topic", publish(0x30, "a/+"), CLOSED),
    ("4.7.3-1 an empty topic", publish(0x30, ""), CLOSED),
    ("4.7.3 a topic with a space", publish(0x32, "a b", number(5)), "40020005"),
    ("3.8.3-3 a subscription to nothing", packet(0x82, number(1)), CLOSED),
    ("3.8.3-4 a subscription with QoS 3", subscribe(1, ("a", 3)), CLOSED),
    ("4.7.3-1 an empty filter", subscribe(1, ("", 0)), CLOSED),
    ("3.10.3-2 an end to nothing", packet(0xA2, number(1)), CLOSED),
    ("a filter without its QoS", packet(0x82, number(1), text("a")), CLOSED),
    ("3.8.4-5 a code for each filter", subscribe(7, ("a", 0), ("b/#", 1), ("c", 2), ("a/#/b", 0), ("x+", 1)), "9007000700010280" + "80"),
    ("3.10.4-5 the end of an unknown filter", unsubscribe(9, "never"), "b0020009"),
    ("3.12.4-1 PINGREQ", PING, PONG),
    ("4.3.2-2 QoS 1", publish(0x32, "a", number(5), b"x"), "40020005"),
    ("4.3.3-2 QoS 2", publish(0x34, "a", number(5), b"x"), "50020005"),
    ("4.3.3-2 an unknown release", packet(0x62, number(8)), "70020008"),
    ("4.3.3-1 an unknown receipt", packet(0x50, number(8)), "62020008"),
    ("answers to nothing", packet(0x40, number(8)) + packet(0x70, number(8)) + PING, PONG),
    ("3.14.4-1 DISCONNECT", GOODBYE + PING, CLOSED),
    ("too large", publish(0x30, "a", b"x" * (1 << 20)), CLOSED),
]


class Link:
    """A connection that shows packets as hexadecimal numbers."""

    def __init__(self, streams):
        self.reader, self.writer = streams

    @classmethod
    async def open(cls, at, said=b""):
        link = cls(await asyncio.open_connection("127.0.0.1", at))
        link.writer.write(said)
        return link

    async def packet(self, seconds=5):
        """The next packet, or that the connection was closed."""
        try:
            head = await asyncio.wait_for(self.reader.readexactly(1), seconds)
            length = shift = 0
            while True:
                byte = (await self.reader.readexactly(1))[0]
                head, length, shift = head + bytes([byte]), length | (byte & 127) << shift, shift + 7
                if byte < 128:
                    break
            return (head + await self.reader.readexactly(length)).hex()
        except (asyncio.IncompleteReadError, ConnectionError):
            return CLOSED

    async def rest(self, seconds=QUIET_SECONDS):
        """Packets until the connection is closed or nothing more comes."""
        packets = []
        while CLOSED not in packets:
            try:
                packets.append(await self.packet(seconds))
            except asyncio.TimeoutError:
                break
        return " ".join(packets)


async def logged_in(at, name, flags=2):
    link = await Link.open(at, connect(name, flags=flags))
    answer = await link.packet()
    assert answer in ("20020000", "20020100"), answer
    return link


async def case_statements():
    async with Server(MQTT) as server:
        at = await port(server)

        async def check(n, statement, said, expected, is_first):
            link = await (Link.open(at) if is_first else logged_in(at, f"statement{n}"))
            link.writer.write(said)
            got = await link.rest()
            link.writer.close()
            return None if got == expected else f"{statement}: {got!r} instead of {expected!r}"

        checks = [check(n, *row, True) for n, row in enumerate(FIRST)]
        checks += [check(n, *row, False) for n, row in enumerate(THEN)]
        wrong = [text for text in [await one for one in checks] if text]
        assert not wrong, "\n".join(wrong)


async def case_packets_in_pieces():
    """Every packet is understood however it was cut on its way."""
    async with Server(MQTT) as server:
        said = connect("pieces") + subscribe(1, ("a", 1)) + publish(0x32, "a", number(2), b"x" * 300) + PING
        link = await Link.open(await port(server))
        for byte in said:
            link.writer.write(bytes([byte]))
            await link.writer.drain()
        got = await link.rest(1)
        assert got.startswith("20020000 9003000101 "), got
        assert all(part in got for part in ("40020002", PONG, "32b102000161")), got


async def case_system_topics_are_hidden_from_wildcards():
    """4.7.2-1"""
    async with Server(MQTT) as server:
        at = await port(server)
        link = await logged_in(at, "all")
        link.writer.write(subscribe(1, ("#", 1), ("+/x", 1), ("$own/#", 0)))
        assert await link.packet() == "90050001010100"
        link.writer.write(publish(0x30, "$own/x", b"1") + publish(0x30, "a/x", b"2"))
        hidden, both = publish(0x30, "$own/x", b"1").hex(), publish(0x30, "a/x", b"2").hex()
        assert await link.rest() == f"{hidden} {both} {both}"


async def case_a_repeated_message_arrives_once():
    """4.3.3-2: a message with QoS 2 that comes again before its release."""
    async with Server(MQTT) as server:
        at = await port(server)
        listener, sender = await logged_in(at, "listener"), await logged_in(at, "sender", flags=0)
        listener.writer.write(subscribe(1, ("a", 0)))
        assert await listener.packet() == "9003000100"
        sender.writer.write(publish(0x34, "a", number(3), b"once"))
        assert await sender.packet() == "50020003"
        sender.writer.close()
        assert await sender.rest() in ("", CLOSED)
        sender = await logged_in(at, "sender", flags=0)
        sender.writer.write(publish(0x3C, "a", number(3), b"once") + packet(0x62, number(3)) * 2)
        assert await sender.rest() == "50020003 70020003 70020003"
        assert await listener.rest() == publish(0x30, "a", b"once").hex()


async def case_a_message_without_an_answer_comes_again():
    """4.4.0-1, 3.3.1-1: with DUP, and here after `ack_wait` too."""
    async with Server(MQTT) as server:
        at = await port(server)
        link = await logged_in(at, "forgetful", flags=0)
        link.writer.write(subscribe(1, ("a", 1)) + publish(0x32, "a", number(9), b"x"))
        assert await link.packet() == "9003000101"
        first = {await link.packet(), await link.packet()}
        assert first == {"40020009", "32060001610001" + "78"}, first
        assert await link.packet() == "3a060001610001" + "78"
        link.writer.write(packet(0x40, number(1)))
        assert await link.rest(1.5) == ""


async def case_a_silent_client_is_gone():
    """3.1.2-24: after one and a half times its keep alive, and its will is sent."""
    async with Server(MQTT) as server:
        at = await port(server)
        listener = await logged_in(at, "listener")
        listener.writer.write(subscribe(1, ("will", 0)))
        assert await listener.packet() == "9003000100"
        silent = await Link.open(at, connect("silent", "will", "gone", flags=6, keep_alive=1))
        assert await silent.packet() == "20020000"
        began = time.monotonic()
        assert await silent.packet() == CLOSED
        assert 0.9 < time.monotonic() - began < 4
        assert await listener.packet() == publish(0x30, "will", b"gone").hex()


if __name__ == "__main__":
    import sys
    run(sys.modules[__name__])
