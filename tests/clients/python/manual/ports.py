"""Replaces the ports in a page by free ones."""

import os
import re
import socket

# The usual ports of NATS and their neighbours (4222, 6223, 7422, 8224), of MQTT, and of WebSocket.
PORT = re.compile(r"(?<![\w.])(?:[4678][24][2-9]\d|1883|8080|8443)(?!\w)")

# As in tests/launcher/src/ports.rs: binding the first port of a block for UDP reserves the block.
FIRST, BLOCKS, BLOCK_SIZE = 10_000, 400, 50


def can_bind(probe: socket.socket, port: int) -> bool:
    try:
        probe.bind(("127.0.0.1", port))
    except OSError:
        return False
    return True


class Ports:
    """A reserved block of ports, and the page's ports that are mapped to it."""

    def __init__(self) -> None:
        self.reservation = socket.socket(type=socket.SOCK_DGRAM)
        self.mapped: dict[str, str] = {}
        for block in range(BLOCKS):
            first = FIRST + (os.getpid() + block) % BLOCKS * BLOCK_SIZE
            if can_bind(self.reservation, first):
                self.unused = iter(range(first, first + BLOCK_SIZE))
                return
        raise OSError("all blocks of test ports are reserved")

    def close(self) -> None:
        self.reservation.close()

    def free(self) -> str:
        for port in self.unused:
            with socket.socket() as probe:
                if can_bind(probe, port):
                    return str(port)
        raise OSError("the block of test ports is used up")

    def replace(self, text: str) -> str:
        for port in PORT.findall(text):
            if port not in self.mapped:
                self.mapped[port] = self.free()
        return PORT.sub(lambda port: self.mapped[port[0]], text)
