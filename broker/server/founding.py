"""Bootstraps a new cluster: a founding node contacts the other founders before storing anything.

`FirstNodes` decides what to do based on their responses.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Collection
from contextlib import suppress
from dataclasses import replace
from functools import partial

import msgspec
from msgspec.structs import replace as replace_fields

from broker.cluster.first_nodes import FirstNodes, NextStep
from broker.cluster.members.identity import (
    JOIN_BYTE,
    ClusterIdentity,
    JoinAnswer,
    JoinAsk,
    decode_answer,
    decode_ask,
    encode_join,
    founding_charter,
)
from broker.config import Config, join_address
from broker.server.joining import SILENT_MAX, join, link_to, proofs_of, watched
from broker.server.net.certificates import Certificates, report_node
from broker.server.net.router_socket import Port
from broker.server.net.watch import Watch
from broker.shard.limits import values_of
from broker.shard.opening import founding_limits
from broker.wire.zmtp import STRANGER_BYTES_MAX

ASK_S = 0.25
ABSENT_S = 5.0
"""How long a founding node waits for absent founders. It could do nothing alone anyway."""
ANSWERS_MAX = 100
"""Maximum number of unsent responses per connection. Beyond it, the connection is closed."""
log = logging.getLogger("raftmq.node")


async def found(
    config: Config, given: Collection[str] = ()
) -> tuple[Config, ClusterIdentity] | None:
    """Agree on a new cluster with the other founders and return the settings and cluster identity.

    If the cluster already exists, join it instead. Return None if the process was signaled to stop.
    Raise `ConfigError` if this node's settings differ from those of the other founders.
    """
    charter = founding_charter(config)
    others = [peer for peer in config.cluster_nodes if peer.id != config.node_id]
    if not others:
        return config, charter
    with watched() as (watch, stopped):
        limits = values_of(founding_limits(config))
        first_nodes = FirstNodes(config.node_id, charter, limits)
        meeting = _Meeting(watch, config, first_nodes, JoinAsk(config.node_id, charter, limits))
        try:
            step = await meeting.hold(stopped)
        finally:
            meeting.close()
            await asyncio.sleep(0)  # let the canceled tasks finish
    if step is NextStep.JOIN:
        places = ",".join(join_address(peer.host, peer.peer_port) for peer in others)
        log.info(
            "the other nodes in --cluster-nodes have already created a cluster without this node"
        )
        return await join(replace(config, join=places), given)
    return None if step is NextStep.WAIT else (config, charter)


class _Meeting:
    """Exchanges join requests with the other founders over the regular peer ports."""

    def __init__(self, watch: Watch, config: Config, first_nodes: FirstNodes, own: JoinAsk) -> None:
        """Connect to the other founders. `own` is the request that describes this node."""
        self._first_nodes, self._own = first_nodes, own
        self._ask = encode_join(own)
        self._node, self._came = config.node_id, asyncio.Event()
        self._proofs = proofs = proofs_of(config)
        certificates = Certificates(config) if config.tls_cert else None
        self._links = [
            link_to(peer, watch, config, proofs, partial(self._answered, peer.id))
            for peer in config.cluster_nodes
            if peer.id != config.node_id
        ]
        self._port: Port | None = None
        try:
            self._port = Port(
                config.peer_host,
                config.peer_port,
                frames_max=ANSWERS_MAX,
                message_bytes_max=STRANGER_BYTES_MAX,
                tls=certificates.server if certificates is not None else lambda: None,
                on_fault=report_node,
                proofs=proofs,
            )
        except OSError:
            return  # `Node` reports the error when it binds the same address
        self._port.listen(watch, self._came.set)

    async def hold(self, stopped: asyncio.Event) -> NextStep:
        """Poll the other founders until the next step is decided, and return that step.

        Return `NextStep.WAIT` if the process was signaled to stop first.
        """
        began, said = time.monotonic(), ""
        while not stopped.is_set():
            self._proofs.look()
            for link in self._links:
                link.beat(SILENT_MAX)
                link.send(self._ask)
            ask_at = time.monotonic() + ASK_S
            while (left_s := ask_at - time.monotonic()) > 0 and not stopped.is_set():
                is_late = self._port is None or time.monotonic() - began > ABSENT_S
                step = self._first_nodes.next_step(is_late=is_late)
                if (text := self._first_nodes.differences()) and text != said:
                    log.warning("%s", text)
                    said = text
                if step is not NextStep.WAIT:
                    return step
                with suppress(asyncio.TimeoutError):
                    await asyncio.wait_for(self._came.wait(), left_s)
                self._came.clear()
                self._serve()
        return NextStep.WAIT

    def close(self) -> None:
        """Close the links and release the peer port for the node."""
        for link in self._links:
            link.close()
        if self._port is not None:
            self._port.close()

    def _serve(self) -> None:
        """Respond to the join requests that have arrived."""
        if self._port is None:
            return
        for identity, frame in self._port.take():
            if frame[:1] != JOIN_BYTE:
                continue  # from a node that is already running and will resend it
            try:
                ask = decode_ask(frame)
            except msgspec.DecodeError:
                continue
            self._first_nodes.asked(ask)
            answer = JoinAnswer(f"node {self._node} is about to create a cluster")
            if ask.founds is not None:
                answer = replace_fields(answer, founds=self._own.founds, limits=self._own.limits)
            self._port.send(identity, encode_join(answer), frames_max=ANSWERS_MAX)

    def _answered(self, node: str, frame: bytes) -> None:
        try:
            answer = decode_answer(frame)
        except msgspec.DecodeError:
            return
        self._first_nodes.answered(node, answer)
        self._came.set()
