"""The connections from `raftmq node recover --in-place` to the peer port of every node."""

import asyncio
import os
import time
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import Final

from broker.config import Config, join_address
from broker.errors import Unavailable
from broker.server.joining import connect_to_peer, proofs_of
from broker.server.net.socket_watcher import SocketWatcher
from broker.server.recovery.messages import (
    Request,
    Response,
    Step,
    decode_response,
    encode_recovery,
)

REPEAT_S: Final = 0.5
SILENT_S: Final = 60.0
"""How long a node may send nothing. During a long step, it responds that the step is pending."""


class RecoveryLinks:
    """Links to the nodes in the settings. The event loop runs only during a request."""

    def __init__(self, config: Config) -> None:
        self.attempt = os.urandom(len(config.cluster_id))
        self._config, self._number = config, 0
        self._loop = asyncio.new_event_loop()
        self._watch, self._received = SocketWatcher(self._loop), asyncio.Event()
        self._responses: dict[str, Response] = {}
        self._heard: dict[str, float] = {}
        proofs = proofs_of(config)
        if config.tls_cert and proofs.own:
            proofs.asked = lambda: True  # never send the data in plaintext
        self._links = {
            peer.id: connect_to_peer(
                peer, self._watch, config, proofs, partial(self._receive, peer.id)
            )
            for peer in config.cluster_nodes
        }

    def close(self) -> None:
        for link in self._links.values():
            link.close()
        self._loop.run_until_complete(asyncio.sleep(0.01))  # let the links' tasks finish
        self._watch.close()
        self._loop.close()

    def ask(self, steps: Mapping[str, Step], silent_s: float) -> dict[str, Response]:
        """Send each node its step, and return the responses of the nodes that are not silent."""
        self._number += 1
        self._responses, self._heard = {}, dict.fromkeys(steps, time.monotonic())
        task = self._loop.create_task(self._exchange(steps, silent_s))
        try:
            self._loop.run_until_complete(task)
        finally:
            task.cancel()  # after Ctrl-C
        return self._responses

    def require(self, steps: Mapping[str, Step]) -> dict[str, Response]:
        """Like `ask`, but raise `Unavailable` unless every node succeeds."""
        responses = self.ask(steps, SILENT_S)
        if faults := [fault for node in steps if (fault := self.fault(node))]:
            raise Unavailable("; ".join(faults))
        return responses

    def fault(self, node: str) -> str:
        """Return why a node has failed the last request, or ""."""
        if (response := self._responses.get(node)) is not None:
            return response.error and f"node {node}: {response.error}"
        peer = self._config.peer(node)
        silent = f"no response at {join_address(peer.host, peer.peer_port)}"
        return f"node {node}: {self._links[node].fault or silent}"

    async def _exchange(self, steps: Mapping[str, Step], silent_s: float) -> None:
        repeat_at = 0.0
        while waiting := [
            node
            for node in steps
            if node not in self._responses and time.monotonic() < self._heard[node] + silent_s
        ]:
            if time.monotonic() >= repeat_at:
                for node in waiting:
                    if not (repeat_at and self._links[node].unsent_bytes):
                        request = Request(node, self.attempt, self._number, steps[node])
                        self._links[node].send(encode_recovery(request))
                repeat_at = time.monotonic() + REPEAT_S
            self._received.clear()
            with suppress(TimeoutError):
                await asyncio.wait_for(self._received.wait(), REPEAT_S)

    def _receive(self, node: str, frame: bytes) -> None:
        response = decode_response(frame)
        if response is not None and response.number == self._number:
            self._heard[node] = time.monotonic()
            if not response.is_pending:
                self._responses.setdefault(node, response)
                self._received.set()
