"""Joins a new node to a cluster: asks until the cluster has the node in its list.

The answer has all that the node needs to start.
"""

from __future__ import annotations

import asyncio
import logging
import signal
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

import msgspec

from broker.cluster.members.identity import (
    ClusterIdentity,
    JoinAsk,
    decode_answer,
    decode_charter,
    encode_join,
)
from broker.cluster.members.membership import NAME
from broker.config import Config, Peer, parse_addresses
from broker.errors import ConfigError
from broker.security.credentials import Secret
from broker.server.net.certificates import peer_context
from broker.server.net.dealer_socket import Outgoing
from broker.server.net.proofs import Proofs
from broker.server.net.watch import Watch
from raftlog.store.peek import peek

ASK_S = 1.0
LOOK_S = 0.05
SILENT_MAX = 5
"""A node that shows no sign of life for so many questions is connected to again."""
SAY_EVERY = 15
"""An answer that does not change is logged again after so many repetitions."""
log = logging.getLogger("raftmq.node")


class Owner(NamedTuple):
    """The node and the cluster to which a data directory belongs.

    There is no charter if an old version, which wrote none, made the directory.
    """

    node: str
    cluster: str
    charter: ClusterIdentity | None


def stored_owner(path: Path) -> Owner | None:
    """Return the owner of a data directory.

    None: the directory is new, or `open` will refuse it.
    """
    found = peek(path, NAME)
    if found is None:
        return None
    identity, value = found
    charter = decode_charter(value) if value is not None else None
    return Owner(identity.node, identity.cluster, charter)


async def join(
    config: Config, given: Collection[str] = ()
) -> tuple[Config, ClusterIdentity] | None:
    """Return the settings of a node that may join, and the charter of its cluster.

    None: the process was told to stop. Raise `ConfigError` if the cluster says that this node can
    never join with these settings.
    """
    with watched() as (watch, stopped):
        charter = await _ask_all(watch, config, stopped)
    return None if charter is None else (joined(config, charter, given), charter)


@contextmanager
def watched() -> Iterator[tuple[Watch, asyncio.Event]]:
    """Yield what connections of a node need that does not run yet, and what a signal to stop
    sets."""
    stopped = asyncio.Event()
    loop = asyncio.get_running_loop()
    watch = Watch(loop)
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stopped.set)
    try:
        yield watch, stopped
    finally:
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.remove_signal_handler(number)
        watch.close()


def joined(config: Config, charter: ClusterIdentity, given: Collection[str] = ()) -> Config:
    """Return the settings of a node, completed by its charter.

    given: names of the settings that the operator has set.
    """
    charter.check_given({name: getattr(config, name) for name in given})
    own = next((peer for peer in charter.peers() if peer.id == config.node_id), None)
    if own is None:
        raise ConfigError(f"the cluster does not list node {config.node_id}: start this node again")
    if own.peer_port != config.peer_port:
        raise ConfigError(
            f"{own.id} was added with peer port {own.peer_port}, but --peer-port is "
            f"{config.peer_port}: set --peer-port {own.peer_port}"
        )
    return replace(
        config,
        cluster_nodes=charter.peers(),
        cluster_name=charter.name,
        shards=charter.shards,
        replication_factor=charter.replication_factor,
        join="",
    )


def proofs_of(config: Config) -> Proofs:
    """Return what a node that does not run yet says to others, and whom it believes."""
    return Proofs(Secret(config, "cluster_secret"), lambda: config.require_security)


def link_to(
    peer: Peer, watch: Watch, config: Config, proofs: Proofs, on_answer: Callable[[bytes], None]
) -> Outgoing:
    """Begin to connect to a node, to ask it something."""
    context = peer_context(config) if config.tls_cert else None
    return Outgoing(
        watch,
        peer.host,
        peer.peer_port,
        on_reset=lambda: None,
        keeps=1,
        tls=(lambda: context) if context is not None else None,
        proofs=proofs,
        on_answer=on_answer,
    )


async def _ask_all(watch: Watch, config: Config, stopped: asyncio.Event) -> ClusterIdentity | None:
    answers: list[bytes] = []
    proofs = proofs_of(config)
    peers = parse_addresses(config.join)
    links = [link_to(peer, watch, config, proofs, answers.append) for peer in peers]
    ask, said, count = encode_join(JoinAsk(config.node_id)), "", 0
    log.info("node %s asks %s to join the cluster", config.node_id, config.join)
    try:
        while not stopped.is_set():
            text = ""
            proofs.look()
            for link in links:
                link.beat(SILENT_MAX)
                link.send(ask)
            for _ in range(int(ASK_S / LOOK_S)):
                await asyncio.sleep(LOOK_S)
                while answers:
                    answer = _answer(answers.pop(0))
                    if isinstance(answer, ClusterIdentity):
                        return answer
                    text = answer or text
            faults = dict.fromkeys(link.fault for link in links if link.fault)
            text = text or "; ".join(["no node answers", *faults])
            if text != said or count % SAY_EVERY == 0:
                log.info("node %s cannot join yet: %s", config.node_id, text)
            said, count = text, count + 1 if text == said else 1
        return None
    finally:
        for link in links:
            link.close()
        await asyncio.sleep(0)  # their tasks end


def _answer(frame: bytes) -> ClusterIdentity | str:
    """Return what a node has answered; "" if nothing. Raise `ConfigError` if it is final."""
    try:
        answer = decode_answer(frame)
    except msgspec.DecodeError:
        return ""
    if answer.charter is not None:
        return answer.charter
    if answer.final:
        raise ConfigError(answer.text)
    return answer.text
