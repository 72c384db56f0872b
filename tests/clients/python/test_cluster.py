"""Several servers as one cluster, of one kind and mixed with nats-server, driven by nats-py. Never touches JetStream."""

import asyncio
import collections
import contextlib
import json
import os
import sys
import urllib.request

import nats
from nats.errors import NoRespondersError

from harness import Server, binary, eventually, fails, run

ACCOUNTS = """
accounts {
  SYS { users: [ {user: s, password: s} ] }
  X { users: [ {user: x, password: x} ] }
  Y { users: [ {user: y, password: y} ] }
}
system_account: SYS
"""
# X has a service and a stream, which Y uses by other names.
SHARED = """
accounts {
  SYS { users: [ {user: s, password: s} ] }
  X { users: [ {user: x, password: x} ]
      exports: [ {service: "ask.*"}, {service: many, response_type: stream}, {stream: "news.*"} ] }
  Y { users: [ {user: y, password: y} ]
      imports: [ {service: {account: X, subject: "ask.*"}, to: "x.$1"}, {service: {account: X, subject: many}}
                 {stream: {account: X, subject: "news.*"}, prefix: x} ] }
}
system_account: SYS
"""


def ports(server):
    """Where a server listens for what."""
    for path in server.dir.glob(f"*_{server.process.pid}.ports"):
        return json.loads(path.read_text())
    raise AssertionError("no ports file")


def page(server, path):
    """A monitoring page."""
    with urllib.request.urlopen(ports(server)["monitoring"][0] + path, timeout=10) as answer:
        return json.loads(answer.read())


def config(name, routes, more="", accounts=ACCOUNTS):
    """A member of the cluster that connects to `routes`."""
    urls = ", ".join(f'"{route}"' for route in routes)
    return f'server_name: {name}, http: "127.0.0.1:-1"\n' + accounts + (
        f'cluster {{ name: C, listen: "127.0.0.1:-1", routes: [ {urls} ]\n{more} }}\n')


@contextlib.asynccontextmanager
async def cluster(programs, more="", accounts=ACCOUNTS):
    """Servers that know each other: each is given the first, and hears of the others."""
    async with contextlib.AsyncExitStack() as stack:
        servers, first = [], []
        for index, program in enumerate(programs):
            server = Server(config(f"n{index}", first, more, accounts), program, jetstream=False)
            servers.append(await stack.enter_async_context(server))
            if not first:
                await eventually("the route port", lambda: ports(server).get("cluster"))
                first = [ports(server)["cluster"][0].replace("nats://", "nats://u:p@")]
        for server in servers:
            await eventually("all routes", lambda: page(server, "/varz")["remotes"] == len(servers) - 1)
        yield servers


async def client(server, user="x"):
    """A client of one server, which stays with it."""
    url = server.url.replace("nats://", f"nats://{user}:{user}@")
    return await nats.connect(url, allow_reconnect=False)


async def heard(publisher, listener, subject):
    """Waits until what one publishes reaches the other: interest takes a moment from server to server."""
    inbox = await listener.subscribe(subject)
    await listener.flush()

    async def arrives():
        await publisher.publish(subject, b"probe")
        await publisher.flush()
        return inbox.pending_msgs > 0

    await eventually("interest", arrives)
    await inbox.unsubscribe()


async def exchange(servers):
    """Messages, queue groups, requests and headers between all servers."""
    clients = [await client(server) for server in servers]
    for one in clients:
        for other in clients:
            await heard(one, other, f"probe.{id(one)}.{id(other)}")
    plain, shares = collections.Counter(), collections.Counter()

    def listen(index):
        async def take(_):
            plain[index] += 1

        async def share(message):
            shares[index] += 1
            if message.reply:
                await message.respond(message.data + str(index).encode())

        return take, share

    for index, one in enumerate(clients):
        take, share = listen(index)
        await one.subscribe("news.*", cb=take)
        await one.subscribe("work", queue="workers", cb=share)
        await one.flush()
    for one in clients:
        for other in clients:
            await heard(one, other, f"again.{id(one)}.{id(other)}")
    for one in clients:
        # Large enough to be shared instead of copied.
        await one.publish("news.a", b"x" * 20_000, headers={"a": "b"})
        for _ in range(300):
            await one.publish("work", b"")
        await one.flush()
    count = len(clients)
    await eventually("news everywhere, once", lambda: all(plain[n] == count for n in range(count)))
    await eventually("work shared out", lambda: sum(shares.values()) == 300 * count)
    # Each member of the whole cluster is as likely as any other.
    assert min(shares[n] for n in range(count)) > 200, shares
    answered = {(await one.request("work", b"q", timeout=5)).data for one in clients for _ in range(20)}
    assert answered == {b"q%d" % n for n in range(count)}, answered
    await fails(NoRespondersError, clients[0].request("nobody", b"", timeout=5))
    stranger = await client(servers[0], "y")
    await fails(NoRespondersError, stranger.request("work", b"", timeout=5))
    for one in [*clients, stranger]:
        await one.close()


async def case_three_servers():
    async with cluster([binary()] * 3) as servers:
        await exchange(servers)
        routes = page(servers[0], "/routez")
        # A pool of three to each other server, and one connection for the system account.
        assert routes["num_routes"] == 8, routes
        assert {route["remote_name"] for route in routes["routes"]} == {"n1", "n2"}


async def case_routez_details_the_interest_of_other_servers():
    async with cluster([binary()] * 2) as servers:
        listener = await client(servers[1])
        await listener.subscribe("work", queue="workers")

        def details():
            routes = page(servers[0], "/routez?subs=detail")["routes"]
            subs = [sub for route in routes for sub in route.get("subscriptions_list_detail", [])]
            return [(sub["qgroup"], sub["sid"]) for sub in subs if sub["subject"] == "work"]

        await eventually("the subscription", lambda: details() == [("workers", "R X work workers")])
        await listener.close()


async def case_one_connection_for_everything():
    async with cluster([binary()] * 2, "pool_size: -1, authorization { user: u, password: p }") as servers:
        await exchange(servers)
        assert page(servers[0], "/routez")["num_routes"] == 1


async def case_a_wildcard_gets_no_subject_that_is_not_exported():
    async with cluster([binary()] * 2, 'permissions { export: { deny: [ "a.secret" ] } }') as servers:
        publisher, listener = await client(servers[0]), await client(servers[1])
        inbox = await listener.subscribe("a.*")
        await heard(publisher, listener, "probe")
        await publisher.publish("a.secret", b"")
        await publisher.publish("a.open", b"")
        assert (await inbox.next_msg(10)).subject == "a.open"
        await publisher.close()
        await listener.close()


async def case_with_nats_server():
    peer = os.environ.get("NATS_PEER")
    if not peer:
        print("no NATS_PEER: only with ourselves", flush=True)
        return
    # In the last, nats-server learns of the third server by gossip alone.
    for programs in ([binary(), peer], [peer, binary(), binary()], [binary(), peer, binary()]):
        async with cluster(programs) as servers:
            routes = 4 * (len(servers) - 1)
            for server in servers:
                await eventually("system account routes", lambda: page(server, "/routez")["num_routes"] == routes)
            await exchange(servers)


async def share(servers):
    """Requests and messages between accounts whose clients are on all servers."""
    for exporter in servers:
        for importer in servers:
            x, y = await client(exporter, "x"), await client(importer, "y")

            async def answer(message):
                await message.respond(message.subject.encode())

            async def answers(message):
                for n in range(3):
                    await x.publish(message.reply, b"%d" % n)

            await x.subscribe("ask.*", queue="askers", cb=answer)
            await x.subscribe("many", cb=answers)
            await x.flush()

            async def is_answered():
                try:
                    return (await y.request("x.one", b"", timeout=0.5)).data == b"ask.one"
                except (NoRespondersError, nats.errors.TimeoutError):
                    return False

            await eventually("an answer of the other account", is_answered)
            inbox = await y.subscribe(y.new_inbox())
            await y.publish("many", b"", reply=inbox.subject)
            got = [(await inbox.next_msg(timeout=5)).data for _ in range(3)]
            assert got == [b"0", b"1", b"2"], got
            news, group = await y.subscribe("x.news.*"), await y.subscribe("x.>", queue="readers")
            await y.flush()

            async def is_heard():
                await x.publish("news.a", b"")
                await x.flush()
                return news.pending_msgs and group.pending_msgs

            await eventually("news of the other account", is_heard)
            assert (await news.next_msg()).subject == (await group.next_msg()).subject == "x.news.a"
            await x.close()
            await y.close()

            stranger = await client(importer, "y")
            await eventually("nobody to answer", lambda: is_lonely(stranger))
            await stranger.close()


async def is_lonely(one):
    """Whether nobody is there for a request."""
    try:
        await one.request("x.one", b"", timeout=0.5)
    except NoRespondersError:
        return True
    except nats.errors.TimeoutError:
        return False
    return False


async def case_accounts_share_across_servers():
    peer = os.environ.get("NATS_PEER")
    for programs in [[binary()] * 3] + ([[binary(), peer]] if peer else []):
        async with cluster(programs, accounts=SHARED) as servers:
            await share(servers)


async def case_clients_hear_of_the_others():
    async with cluster([binary()] * 2) as servers:
        one = await client(servers[0])
        await eventually("both addresses", lambda: len(one.discovered_servers) >= 1)
        other = servers[1].url.removeprefix("nats://")
        assert other in {server.netloc for server in one.discovered_servers}
        two = await client(servers[1])
        await two.subscribe("gone")
        await two.flush()
        await heard(one, two, "probe")
        servers[1].kill()

        async def nobody():
            try:
                await one.request("gone", b"", timeout=0.2)
            except NoRespondersError:
                return True
            except nats.errors.TimeoutError:
                return False
            return False

        await eventually("no responders once the route is gone", nobody)
        await servers[1].start(servers[1].url.rsplit(":", 1)[1])
        await eventually("the route again", lambda: page(servers[0], "/varz")["remotes"] == 1)
        await one.close()


async def case_system_requests_reach_all():
    async with cluster([binary()] * 3) as servers:
        admin = await client(servers[0], "s")
        names = set()

        async def note(message):
            names.add(json.loads(message.data)["server"]["name"])

        inbox = admin.new_inbox()
        await admin.subscribe(inbox, cb=note)

        async def all_answer():
            await admin.publish("$SYS.REQ.SERVER.PING", b"", reply=inbox)
            await admin.flush()
            return names == {"n0", "n1", "n2"}

        await eventually("an answer of each server", all_answer)
        await admin.close()


async def case_strangers_are_refused():
    async with cluster([binary()], "authorization { user: u, password: p }") as servers:
        address = ports(servers[0])["cluster"][0].removeprefix("nats://")
        host, port = address.split(":")
        for hello, answer in [
            ('{"lang":"go","name":"client"}', "attempted to connect to route port"),
            ('{"name":"N1","cluster":"C","user":"u","pass":"wrong"}', "Authorization Violation"),
            ('{"name":"N1","cluster":"D","user":"u","pass":"p"}',
             'Rejecting connection, cluster name "D" does not match "C"'),
        ]:
            reader, writer = await asyncio.open_connection(host, int(port))
            assert (await reader.readline()).startswith(b"INFO ")
            writer.write(f"CONNECT {hello}\r\n".encode())
            said = await asyncio.wait_for(reader.read(), 10)
            assert answer in said.decode(), said
            writer.close()


if __name__ == "__main__":
    run(sys.modules[__name__])
