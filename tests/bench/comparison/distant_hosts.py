"""Two hosts on one machine, joined by a link with a long round trip.

Not every kernel has netem. So each host's eth0 is a TUN device, which tbf shapes, and a thread of
this process hands each packet to the other host after half of the round trip. The devices have the
usual MTU and segmentation offload, so the thread moves up to 64 KiB at once, as a veth pair does.
"""

import contextlib
import ctypes
import fcntl
import os
import select
import struct
import threading
import time
from collections import deque
from concurrent.futures import ThreadPoolExecutor

from comparison.hosts import (
    CLONE_NEWNET,
    CONGESTION_CONTROL,
    NETWORK,
    SYSCTL,
    Hosts,
    Refused,
    command,
)

# Of linux/if_tun.h
TUNSETIFF, TUNSETOFFLOAD = 0x400454CA, 0x400454D0
IFF_TUN, IFF_NO_PI, IFF_VNET_HDR = 0x1, 0x1000, 0x4000
TUN_F_CSUM, TUN_F_TSO4 = 0x1, 0x2
PACKET_BYTES = 1 << 17  # more than the largest packet with its offload header
QUEUE_PACKETS = 10000  # so that a device drops nothing while the thread waits for a processor
IDLE_S = 0.1


class DistantHosts(Hosts):
    """The link has `rate` bits per second and a round trip of `round_trip` seconds."""

    def __init__(self, rate, round_trip):
        super().__init__(2, rate)
        self.round_trip = round_trip
        self._stack = contextlib.ExitStack()

    def __exit__(self, *unused):
        self._stack.close()
        super().__exit__()

    def build(self):
        devices = [self._add_host(number) for number in range(self.count)]
        ended = threading.Event()
        relay = threading.Thread(target=_relay, args=(devices, self.round_trip / 2, ended))
        relay.start()
        self._stack.callback(relay.join)
        self._stack.callback(ended.set)

    def _add_host(self, number):
        """Returns the descriptor of the host's device."""
        name, address = self.names[number], self.address(number)
        command("ip", "netns", "add", name)
        try:
            with ThreadPoolExecutor(1) as thread:  # Only that thread enters the namespace.
                device = thread.submit(_open_tun_in, name).result()
            self._stack.callback(os.close, device)
            request = struct.pack("16sH22x", b"eth0", IFF_TUN | IFF_NO_PI | IFF_VNET_HDR)
            fcntl.ioctl(device, TUNSETIFF, request)
            fcntl.ioctl(device, TUNSETOFFLOAD, TUN_F_CSUM | TUN_F_TSO4)
        except OSError as error:
            raise Refused(f"cannot make a TUN device: {error}") from error
        command("ip", "netns", "exec", name, "sysctl", "-q", "-w", SYSCTL)
        for words in (
            "link set lo up",
            f"address add {address}/24 dev eth0",
            f"link set eth0 txqueuelen {QUEUE_PACKETS} up",
            f"route change {NETWORK} dev eth0 src {address} congctl {CONGESTION_CONTROL}",
        ):
            command("ip", "-n", name, *words.split())
        self.shape(name, "eth0")
        return device


def _open_tun_in(name):
    with open(f"/run/netns/{name}") as file:
        if ctypes.CDLL(None, use_errno=True).setns(file.fileno(), CLONE_NEWNET) != 0:
            raise Refused(f"cannot enter {name}: {os.strerror(ctypes.get_errno())}")
    return os.open("/dev/net/tun", os.O_RDWR)


def _relay(devices, delay, ended):
    """Writes each packet of one device to the other after `delay` seconds."""
    other = dict(zip(devices, reversed(devices), strict=True))
    packets = deque()  # in the order in which they are due
    while not ended.is_set():
        wait = max(0, packets[0][0] - time.monotonic()) if packets else IDLE_S
        for device in select.select(devices, [], [], wait)[0]:
            packets.append((time.monotonic() + delay, other[device], os.read(device, PACKET_BYTES)))
        while packets and packets[0][0] <= time.monotonic():
            os.write(*packets.popleft()[1:])
