"""Adds latency to loopback traffic, in a network namespace that this process creates for itself.

A routing rule diverts packets to a TUN device, and a child process writes them back later. Unlike
netem, this works on minimal kernels, but it costs some CPU time per packet.
"""

import ctypes
import fcntl
import multiprocessing
import os
import select
import socket
import statistics
import struct
import subprocess
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from tests.support.cluster import die_with_parent

CLONE_NEWNET = 0x40000000
TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x1, 0x1000
DEVICE = "delay"
MTU = 65535
RULE = "pref 1 iif lo lookup 1"
"""Matches packets when they are sent, but not when they return from the device."""


class PrivateNetwork:
    """Moves this process and its future children to a new network namespace, permanently."""

    def __init__(self, round_trip_s: float) -> None:
        """Raise `OSError` if the process lacks the privileges, /dev/net/tun or `ip`."""
        if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNET):
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
        device = os.open("/dev/net/tun", os.O_RDWR)
        fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", DEVICE.encode(), IFF_TUN | IFF_NO_PI))
        for name in ("all", DEVICE):
            for setting, value in (("route_localnet", 1), ("accept_local", 1), ("rp_filter", 0)):
                Path("/proc/sys/net/ipv4/conf", name, setting).write_text(str(value))
        _ip("link set lo up")
        _ip(f"link set {DEVICE} mtu {MTU} up")
        _ip(f"route add 127.0.0.0/8 dev {DEVICE} src 127.0.0.1 table 1")
        _ip("rule add pref 2 lookup local")
        _ip("rule del pref 0")
        forking = multiprocessing.get_context("fork")
        forking.Process(target=_reflect, args=(device, round_trip_s / 2), daemon=True).start()
        os.close(device)

    @contextmanager
    def delayed(self) -> Iterator[None]:
        """Delay all IPv4 packets, including those of existing connections."""
        _ip(f"rule add {RULE}")
        try:
            yield
        finally:
            _ip(f"rule del {RULE}")

    def measure_round_trip_s(self) -> float:
        """Return the median delayed round trip of a connection opened without the delay."""
        times = []
        with (
            socket.create_server(("127.0.0.1", 0)) as server,
            socket.create_connection(server.getsockname()) as near,
            server.accept()[0] as far,
            self.delayed(),
        ):
            near.settimeout(5)
            far.settimeout(5)
            for _ in range(100):
                began = time.monotonic()
                near.sendall(b"x")
                far.sendall(far.recv(1))
                near.recv(1)
                times.append(time.monotonic() - began)
        return statistics.median(times)


def _ip(command: str) -> None:
    subprocess.run(["ip", *command.split()], check=True)


def _reflect(device: int, delay_s: float) -> None:
    die_with_parent()
    with suppress(PermissionError):  # a real network does not wait for a free core
        os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))
    packets: deque[tuple[float, bytes]] = deque()
    while True:
        wait_s = max(0.0, packets[0][0] - time.monotonic()) if packets else None
        if select.select([device], [], [], wait_s)[0]:
            packets.append((time.monotonic() + delay_s, os.read(device, MTU)))
        while packets and packets[0][0] <= time.monotonic():
            os.write(device, packets.popleft()[1])
