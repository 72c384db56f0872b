"""Delays the packets between servers: holds all that is routed to the TUN device `delay` for argv[1] seconds.

Works on packets, so that TCP handshakes are delayed too and servers see each other's addresses. Ends with its input.
"""

import collections
import fcntl
import os
import select
import struct
import sys
import time

TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x0001, 0x1000
QUEUE_MAX = 65536

delay = float(sys.argv[1])
device = os.open("/dev/net/tun", os.O_RDWR)
fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH", b"delay", IFF_TUN | IFF_NO_PI))
print("ready", flush=True)
queue = collections.deque()
while True:
    wait = max(0, queue[0][0] - time.monotonic()) if queue else None
    readable, _, _ = select.select([device, sys.stdin], [], [], wait)
    if sys.stdin in readable:
        break
    if readable:
        packet = os.read(device, 65536)
        if len(queue) < QUEUE_MAX:
            queue.append((time.monotonic() + delay, packet))
    while queue and queue[0][0] <= time.monotonic():
        os.write(device, queue.popleft()[1])
