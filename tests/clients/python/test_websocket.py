"""WebSocket clients as seen from outside: requests, frames, INFO and the log. With NATS_PEER each is played to nats-server too,
and compared; nats-py then talks over both schemes.
"""

import asyncio
import json
import os
import re
import ssl
import struct
import sys
import urllib.request

import nats

import test_tls
from harness import Server, binary, eventually, flushed, run

KEY = "dGhlIHNhbXBsZSBub25jZQ=="
USUAL = {"Host": "h", "Upgrade": "websocket", "Connection": "Upgrade", "Sec-WebSocket-Key": KEY,
         "Sec-WebSocket-Version": "13"}
PLAIN = "no_tls: true"
CONNECT = b'CONNECT {"verbose":false}\r\n'
# What differs between two servers, or from run to run.
CHANGING = [(r"127\.0\.0\.1:\d+", "ADDRESS"), (r"wid:\d+", "wid"), (r"Date: [^\r]*", "Date"),
            (r"\x82~..INFO \{.*?\} \r\n", "INFO")]


def config(more, extra=""):
    return f'debug: true, logtime: false, http: "127.0.0.1:-1"\nwebsocket {{ listen: "127.0.0.1:-1"\n{more} }}\n{extra}'


def request(first="GET / HTTP/1.1", **changes):
    """A request whose headers are the usual ones but for the changes; None leaves one out."""
    headers = USUAL | {name.replace("_", "-"): value for name, value in changes.items()}
    lines = [f"{name}: {value}" for name, value in headers.items() if value is not None]
    return "\r\n".join([first, *lines, "", ""]).encode()


def frame(first, payload=b"", masked=True):
    """A frame; `first` is its first byte."""
    length, mask = len(payload), 0x80 if masked else 0
    head = bytes([first, mask | length]) if length < 126 else bytes([first, mask | 126]) + struct.pack(">H", length)
    if not masked:
        return head + payload
    return head + b"\1\2\3\4" + bytes(byte ^ (at % 4 + 1) for at, byte in enumerate(payload))


def plain(text):
    for pattern, name in CHANGING:
        text = re.sub(pattern, name, text, flags=re.S)
    return text


def ports(server):
    return json.loads(next(server.dir.glob("*.ports")).read_text())


async def say(server, *sent):
    """One connection: everything the server says to that."""
    host, port = ports(server)["websocket"][0].split("//")[1].split(":")
    reader, writer = await asyncio.open_connection(host, int(port))
    said = b""
    for one in sent:
        writer.write(one)
        said += await test_tls.rest(reader, 0.3)
    writer.close()
    return plain(said.decode("latin-1"))


async def both(text, plays):
    """What each play is told by the server under test, equal to what nats-server tells where there is one."""
    heard = []
    for program in filter(None, [binary(), os.environ.get("NATS_PEER")]):
        async with Server(text, program, jetstream=False) as server:
            told = [await play(server) for play in plays]
            log = plain((server.dir / "server.log").read_text())
            errors = [line for line in log.splitlines() if "websocket handshake error" in line]
            heard.append((told, [re.sub(r"^\[\d+\] ", "", line) for line in errors]))
    for theirs in heard[1:]:
        for number, (one, other) in enumerate(zip(heard[0][0], theirs[0])):
            assert one == other, f"play {number}\nours:   {one!r}\ntheirs: {other!r}"
        assert heard[0][1] == theirs[1], f"ours:   {heard[0][1]}\ntheirs: {theirs[1]}"
    return heard[0][0]


def sends(*sent):
    return lambda server: say(server, *sent)


async def case_requests_are_answered_alike():
    told = await both(config(PLAIN + ", headers { X-Own: a }"), [
        sends(request()), sends(request("GET /any/path?a=b HTTP/1.1", Connection="keep-alive, Upgrade")),
        sends(request("POST / HTTP/1.1")), sends(request("HEAD / HTTP/1.1")), sends(request("GET / HTTP/2.0")),
        sends(request("GET / HTTP/1.0", Host=None)), sends(b"PING\r\n"), sends(request(Connection="close")),
        *(sends(request(**{name: None})) for name in USUAL),
        sends(request(Sec_WebSocket_Key="abc")), sends(request(Sec_WebSocket_Version="12")),
        sends(request("GET /mqtt HTTP/1.1")), sends(request("GET /x/leafnode HTTP/1.1")),
        sends(request(Nats_No_Masking="true")), sends(request(Upgrade=None), request()),
        sends(request(Sec_WebSocket_Extensions="permessage-deflate")),
    ])
    assert told[0].startswith("HTTP/1.1 101 ") and "INFO" in told[0], told[0]


async def case_origins_are_checked_alike():
    origins = ["http://h", "http://H:80/x", "https://h", "http://other", "null", ""]
    plays = [sends(request(Origin=origin)) for origin in origins]
    await both(config(PLAIN + ", same_origin: true"), plays)
    told = await both(config(PLAIN + ', allowed_origins: [ "http://other" ]'), plays)
    assert ["101" in one[:12] for one in told] == [False, False, False, True, False, True], told


async def case_frames_are_understood_alike():
    ping = CONNECT + b"PING\r\n"
    await both(config(PLAIN), [
        sends(request(), one) for one in [
            frame(0x82, ping), frame(0x81, ping), frame(0x02, ping[:30]) + frame(0x89, b"hey") + frame(0x80, ping[30:]),
            frame(0x82, ping[:30]) + frame(0x82, ping[30:]), frame(0x89, b"hello"), frame(0x8A, b"x") + frame(0x82, ping),
            frame(0x88), frame(0x88, b"\x03\xe8bye"), frame(0x82, ping) + frame(0x88, b"\x0f\xa0"),
            frame(0x88, b"\x03\xe8\xff"), frame(0x82), frame(0x82, CONNECT + b"PUB a 2000000\r\n"),
        ]
    ])
    # nats-server mostly closes before it has said why.
    async with Server(config(PLAIN), jetstream=False) as server:
        for wrong, why in [(frame(0x82, ping, masked=False), "mask bit missing"), (frame(0x83), "unknown opcode 3"),
                           (frame(0xC2, ping), "compressed frame received without negotiated permessage-deflate")]:
            said = await say(server, request(), wrong)
            assert said.endswith(f"{why}<closed>") and "\x88" in said, said
            assert f"read error: {why}" in (server.dir / "server.log").read_text()


async def case_info_and_monitoring_are_alike():
    users = """authorization { users: [ {user: u, password: p}, {user: w, password: p, allowed_connection_types: [WEBSOCKET]},
               {user: s, password: p, allowed_connection_types: [STANDARD]} ] }"""
    more = PLAIN + ', no_auth_user: w, compression: true, same_origin: true, handshake_timeout: "1500ms"'

    async def look(server):
        host, port = ports(server)["websocket"][0].split("//")[1].split(":")
        reader, writer = await asyncio.open_connection(host, int(port))
        writer.write(request(X_Forwarded_For="1.2.3.4", User_Agent="x"))
        said = await test_tls.rest(reader, 0.3)
        writer.write(frame(0x82, b'CONNECT {"verbose":false,"protocol":1,"name":"w"}\r\nPING\r\n'))
        said += await test_tls.rest(reader, 0.3)
        infos = [json.loads(one) for one in re.findall(r"INFO (\{.*?\}) \r\n", said.decode("latin-1"))]
        ask = lambda path: json.loads(urllib.request.urlopen(ports(server)["monitoring"][0] + path, timeout=5).read())
        connections = await asyncio.to_thread(ask, "/connz?auth=1")
        block = (await asyncio.to_thread(ask, "/varz"))["websocket"]
        writer.close()
        assert str(block.pop("port")) == port and all(str(info.pop("port")) == port for info in infos)
        kept = {"cid", "kind", "type", "ip", "name", "authorized_user", "in_msgs"}
        listed = [{key: one[key] for key in sorted(kept & one.keys())} for one in connections["connections"]]
        changing = {"server_id", "server_name", "xkey", "client_id", "natterjack", "git_commit"}
        infos = [{key: value for key, value in info.items() if key not in changing} for info in infos]
        for one in listed:
            one.pop("cid")
        log = server.dir / "server.log"
        label = await eventually("the end in the log", lambda: re.search(r"\S+ - wid:\d+ - \"w\".*", log.read_text()))
        return infos, listed, block, plain(label.group())

    await both(config(more, users), [look])

    def login(user):
        said = f'CONNECT {{"verbose":false,"user":"{user}","pass":"p"}}\r\nPING\r\n'.encode()
        return sends(request(), frame(0x82, said))

    told = await both(config(PLAIN, users), [login("u"), login("w")])
    assert all("PONG" in one for one in told), told


async def case_who_may_come():
    login = b'CONNECT {"verbose":false%s}\r\nPING\r\n'
    cookie = {"Cookie": "a=b; uc=u; pc=p"}
    own = PLAIN + ", authorization { user: u, password: p }, user_cookie: uc, pass_cookie: pc"
    async with Server(config(own), jetstream=False) as server:
        for changes, more, lets_in in [({}, b"", False), (cookie, b"", True), ({}, b',"user":"u","pass":"p"', True),
                                       (cookie, b',"user":"other"', False)]:
            said = await say(server, request(**changes), frame(0x82, login % more))
            assert ("PONG" in said) == lets_in, (changes, more, said)
            assert lets_in or "Authorization Violation" in said, said
        # They are for WebSocket clients alone.
        client = await nats.connect(server.url)
        await client.close()


async def case_nats_py_talks():
    for security in (PLAIN, "compression: true\n" + test_tls.tls()):
        async with Server(config(security), jetstream=False) as server:
            url = ports(server)["websocket"][0]
            made = test_tls.context() if url.startswith("wss") else None
            page = await nats.connect(url, **({"tls": made} if made else {}))
            other = await nats.connect(server.url)
            inbox, back = await page.subscribe("to.page"), await other.subscribe("from.page")
            await flushed(page)
            await flushed(other)
            for size in (0, 100, 70_000, 1 << 20):
                await other.publish("to.page", b"x" * size)
                await page.publish("from.page", b"y" * size)
                assert (await inbox.next_msg(10)).data == b"x" * size
                assert (await back.next_msg(10)).data == b"y" * size
            await page.close()
            await other.close()


async def case_certificates_are_read_again():
    async with Server(config(test_tls.tls()), jetstream=False) as server:
        async def shown():
            host, port = ports(server)["websocket"][0].split("//")[1].split(":")
            made = test_tls.context()
            _, writer = await asyncio.open_connection(host, int(port), ssl=made, server_hostname="localhost")
            subject = writer.get_extra_info("peercert")["subject"]
            writer.close()
            return subject

        assert "server" in str(await shown())
        test_tls.issue("ca", "renewed", "/O=Test/CN=renewed", "DNS:localhost")
        (server.dir / "server.conf").write_text(config(test_tls.tls(name="renewed")))
        server.process.send_signal(test_tls.signal.SIGHUP)

        async def is_new():
            return "renewed" in str(await shown())

        await eventually("the new certificate", is_new)
        (server.dir / "server.conf").write_text(config(test_tls.tls(name="renewed") + "same_origin: true"))
        server.process.send_signal(test_tls.signal.SIGHUP)
        log = server.dir / "server.log"
        await eventually("the refusal", lambda: "config reload not supported for websocket" in log.read_text())


if __name__ == "__main__":
    test_tls.prepare()
    run(sys.modules[__name__])
