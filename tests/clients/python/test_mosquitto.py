"""mosquitto's own command line clients against the MQTT port: acknowledgements, retained messages, wills, sessions, TLS.

Passes without a test where mosquitto_pub and mosquitto_sub are not installed, and says so. Only servers that the script starts are
connected to.
"""

import asyncio
import re
import shutil
import signal
import subprocess
import sys

from harness import Server, eventually, run

TOOLS = ("mosquitto_pub", "mosquitto_sub")
MQTT = 'mqtt { listen: "127.0.0.1:-1", ack_wait: "1s"%s }\n'
WAIT_SECONDS = 20
# Tells messages from what the client logs, and what came with them: topic, QoS, retained, payload.
FORMAT = "heard %t %q %r %p"


async def port(server, clients="MQTT"):
    """Where the server listens for these clients: its log says so."""
    def found():
        log = (server.dir / "server.log").read_text()
        told = re.findall(rf"Listening for {clients} clients on \w+://[\w.]+:(\d+)", log)
        return told[-1] if told else None
    return await eventually("the port for MQTT", found)


async def publish(at, topic, payload, *more, ends=(0,)):
    """Publishes, and waits until that is acknowledged as the QoS says."""
    words = ["mosquitto_pub", "-h", "localhost", "-p", at, "-t", topic, "-m", payload, *more]
    done = await asyncio.to_thread(subprocess.run, words, capture_output=True, text=True, timeout=WAIT_SECONDS)
    assert done.returncode in ends, (words, done)
    return done.stdout + done.stderr


class Subscriber:
    """A running mosquitto_sub, from its first subscription on."""

    def __init__(self, at, topic, *more):
        self.words = ["mosquitto_sub", "-d", "-h", "localhost", "-p", at, "-t", topic, "-F", FORMAT, *more]
        self.process, self.log, self.early = None, [], []

    async def __aenter__(self):
        self.process = await asyncio.create_subprocess_exec(
            "stdbuf", "-oL", *self.words, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
        await self.line("Subscribed ")
        return self

    async def __aexit__(self, *_):
        if self.process.returncode is None:
            self.process.kill()
        await self.process.wait()

    async def line(self, begin):
        """The rest of the next line that begins so. Messages that come meanwhile are kept."""
        async def next_one():
            if begin == "heard " and self.early:
                return self.early.pop(0)
            while text := await self.process.stdout.readline():
                self.log.append(text.decode().rstrip("\n"))
                if self.log[-1].startswith(begin):
                    return self.log[-1][len(begin):]
                if self.log[-1].startswith("heard "):
                    self.early.append(self.log[-1][len("heard "):])
            raise AssertionError(f"{begin!r} does not come: {self.log}")
        return await asyncio.wait_for(next_one(), WAIT_SECONDS)

    async def hears(self, *expected):
        for one in expected:
            heard = await self.line("heard ")
            assert heard == one, (heard, one, self.log)


async def case_messages_have_the_lower_qos():
    async with Server(MQTT % "") as server:
        at = await port(server)
        for wanted in "012":
            async with Subscriber(at, f"q{wanted}/#", "-q", wanted) as subscriber:
                for sent in "012":
                    told = await publish(at, f"q{wanted}/a", f"sent with {sent}", "-q", sent, "-d")
                    answer = {"0": "sending PUBLISH", "1": "received PUBACK", "2": "received PUBCOMP"}[sent]
                    assert answer in told, told
                    await subscriber.hears(f"q{wanted}/a {min(sent, wanted)} 0 sent with {sent}")


async def case_mqtt_5_properties_reach_a_group_member():
    async with Server(MQTT % "") as server:
        at = await port(server)
        async with Subscriber(at, "$share/g/jobs/#", "-V", "5", "-q", "1", "-F", "heard %t %C %P %R %p") as member:
            properties = ["-D", "publish", "content-type", "text/plain", "-D", "publish", "user-property", "unit", "C",
                          "-D", "publish", "response-topic", "done"]
            await publish(at, "jobs/Living room", "21", "-V", "5", "-q", "1", *properties)
            await member.hears("jobs/Living room text/plain unit:C done 21")


async def case_many_lines_come_in_order():
    async with Server(MQTT % "") as server:
        at = await port(server)
        for qos in "012":
            async with Subscriber(at, "lines", "-q", qos) as subscriber:
                lines = [f"line {n}" for n in range(500)]
                words = ["mosquitto_pub", "-h", "localhost", "-p", at, "-t", "lines", "-q", qos, "-l"]
                await asyncio.to_thread(subprocess.run, words, input="\n".join(lines), text=True, check=True, timeout=WAIT_SECONDS)
                await subscriber.hears(*(f"lines {qos} 0 {line}" for line in lines))


async def case_retained_messages_greet_subscribers():
    async with Server(MQTT % "") as server:
        at = await port(server)
        await publish(at, "state/door", "open", "-r", "-q", "1")
        await publish(at, "state/door", "closed", "-r", "-q", "1")

        async def greeted():
            async with Subscriber(at, "state/+", "-q", "1") as subscriber:
                await publish(at, "state/end", "now")
                return await subscriber.line("heard ")
        assert await greeted() == "state/door 1 1 closed"
        await asyncio.to_thread(subprocess.run, ["mosquitto_pub", "-h", "localhost", "-p", at, "-t", "state/door", "-n", "-r", "-q", "1"],
                                check=True, timeout=WAIT_SECONDS)
        assert await greeted() == "state/end 0 0 now", "an empty message takes it away"


async def case_a_will_is_sent_for_those_who_vanish():
    async with Server(MQTT % "") as server:
        at = await port(server)
        will = ["--will-topic", "gone", "--will-payload", "sensor", "--will-qos", "1", "--will-retain"]
        async with Subscriber(at, "gone", "-q", "1") as subscriber:
            async with Subscriber(at, "anything", "-i", "sensor", *will):
                pass
            await subscriber.hears("gone 1 0 sensor")
        async with Subscriber(at, "gone", "-q", "1") as late:
            await late.hears("gone 1 1 sensor")
            async with Subscriber(at, "anything", "-i", "polite", *will) as polite:
                polite.process.send_signal(signal.SIGINT)
                await polite.line("Client polite sending DISCONNECT")
                await polite.process.wait()
            await publish(at, "gone", "nobody", "-q", "1")
            await late.hears("gone 1 0 nobody")


async def case_a_session_waits_for_its_client():
    async with Server(MQTT % "") as server:
        at = await port(server)
        session = ("-q", "1", "-i", "store", "-c")
        async with Subscriber(at, "orders", *session):
            pass
        await publish(at, "orders", "one", "-q", "1")
        await publish(at, "orders", "two", "-q", "2")
        server.terminate()
        await server.start()
        at = await port(server)
        async with Subscriber(at, "orders", *session) as subscriber:
            await subscriber.hears("orders 1 0 one", "orders 1 0 two")


async def case_users_log_in():
    config = MQTT % "" + "authorization { users: [ { user: door, password: secret, permissions: { publish: \"ok\" } } ] }\n"
    async with Server(config) as server:
        at = await port(server)
        await publish(at, "ok", "x", "-u", "door", "-P", "secret", "-q", "1")
        told = await publish(at, "ok", "x", "-u", "door", "-P", "wrong", ends=(5,))
        assert "not authorised" in told, told


async def case_connections_are_encrypted():
    async with Server(MQTT % "") as server:
        folder = server.dir
        words = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-days", "9", "-keyout", "tls.key",
                 "-out", "tls.pem", "-subj", "/CN=localhost", "-addext", "subjectAltName=DNS:localhost"]
        subprocess.run(words, cwd=folder, check=True, capture_output=True, timeout=60)
        server.terminate()
        files = f', tls {{ cert_file: "{folder}/tls.pem", key_file: "{folder}/tls.key" }}'
        server.config = MQTT % files
        await server.start()
        at = await port(server)
        trusted = ("--cafile", str(folder / "tls.pem"))
        async with Subscriber(at, "secret", "-q", "2", *trusted) as subscriber:
            await publish(at, "secret", "x", "-q", "2", *trusted)
            await subscriber.hears("secret 2 0 x")
            await publish(at, "secret", "x", "-q", "2", "--cafile", "/etc/ssl/certs/ca-certificates.crt", ends=(1, 8))


async def case_clients_come_by_websocket():
    usage = subprocess.run(["mosquitto_pub", "--help"], capture_output=True, text=True, timeout=WAIT_SECONDS).stdout
    if "--ws" not in usage:
        # Those before 2.1 cannot.
        return
    async with Server(MQTT % "" + 'websocket { listen: "127.0.0.1:-1", no_tls: true }\n') as server:
        at = await port(server, "websocket")
        async with Subscriber(at, "web", "-q", "1", "--ws") as subscriber:
            await publish(at, "web", "x", "-q", "1", "--ws")
            await subscriber.hears("web 1 0 x")


if __name__ == "__main__":
    absent = [tool for tool in TOOLS if not shutil.which(tool)]
    if absent:
        print(f"{' and '.join(absent)}: not installed; Debian has them in mosquitto-clients")
        print("clients: 0 passed, 0 failed, 1 ignored", flush=True)
        sys.exit()
    run(sys.modules[__name__])
