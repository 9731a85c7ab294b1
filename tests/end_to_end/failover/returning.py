"""Many clients of one user that all reconnect together when their node is killed.

    python -m tests.end_to_end.failover.returning URL COUNT

The program prints a line once all clients are connected. It then reads the name of a killed node
from stdin and prints the seconds until all clients have moved to other nodes. One thread drives all
clients, because that many real ones would starve the nodes of CPU.
"""

import os
import sys
import time

from broker.client.core import ClientCore
from broker.client.session.login import Login
from broker.client.session.tls_link import TlsLink
from broker.client.session.url import parse_url
from broker.client.session.wake_signal import WakeSignal
from broker.protocol import decode_answers, encode_operations
from broker.security.tls import TlsFiles

PATIENCE_S = 120.0
LOOK_S = 0.02


class MinimalClient:
    """A client session with just enough I/O logic to stay connected and to reconnect."""

    def __init__(self, url: str, wake: WakeSignal) -> None:
        address = parse_url(url)
        user, credentials = Login(address)()
        self.core = ClientCore(
            token=os.urandom(16), user=user, credentials=credentials, grace_ms=60_000
        )
        self._trust, self._nodes, self._wake = TlsFiles(address.ca), list(address.nodes), wake
        self._dial()

    def _dial(self) -> None:
        self._link, self._greeted = TlsLink(self._trust, None, self._nodes[0], self._wake), False

    def poll(self) -> None:
        link, core = self._link, self.core
        link.poll_events()
        if link.down:
            core.link_lost()
            link.close()
            self._nodes.append(self._nodes.pop(0))
            self._dial()
        elif link.up and not self._greeted:
            self._greeted = link.send(encode_operations(core.floor, [core.hello()]))
        while frame := link.receive():
            core.receive(decode_answers(frame))
        assert core.error is None, core.error


def gather(visitors: list[MinimalClient], dead: str = "") -> float:
    """Wait until all clients are connected to live nodes. Return the elapsed seconds."""
    begun = time.monotonic()
    while not all(each.core.in_service and each.core.node != dead for each in visitors):
        assert time.monotonic() - begun < PATIENCE_S
        for each in visitors:
            each.poll()
        time.sleep(LOOK_S)
    return time.monotonic() - begun


def main(url: str, count: int) -> None:
    wake = WakeSignal()
    visitors = [MinimalClient(url, wake) for _ in range(count)]
    print(f"{gather(visitors):.2f}", flush=True)
    print(f"{gather(visitors, sys.stdin.readline().strip()):.2f}", flush=True)


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
