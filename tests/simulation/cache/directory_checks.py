"""Checks the leaders' cache directories against the copies that clients actually hold.

Every client that can read a copy must be tracked by the serving leader, unless that leader does not
accept writes yet.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from broker.core.shard.shard import Shard
from broker.server.engine import Engine
from broker.services.cache.directory import KeyDirectory
from broker.services.cache.machine import CacheMachine
from broker.services.cache.service import CacheService
from tests.broker.three_nodes import service_of
from tests.simulation.node import SimNode
from tests.simulation.violation import Violation

if TYPE_CHECKING:
    from tests.simulation.cache.client import CacheClient


@dataclass
class DirectoryChecker:
    """Checker for the cache directories of all shards."""

    names: Mapping[int, Sequence[bytes]]  #: by shard
    nodes: Mapping[str, SimNode]
    clients: Callable[[], Iterable[CacheClient]]
    unsound: set[str]

    def check(self) -> None:
        """Check the directory of every shard."""
        for number in self.names:
            self.check_shard(number)

    def check_shard(self, number: int) -> None:
        """Raise `Violation` if a client has a copy that the shard's directory does not track."""
        led = max(self._serving_leaders(number), key=lambda led: led[1].raft.term, default=None)
        if led is None:
            return
        node, shard, directory = led
        for client in self.clients():
            session = client.core.session
            for name in self.names[number]:
                kept = client.readable(name)
                if kept is None or shard.machine[CacheMachine].owner(name) == session:
                    continue
                if kept.lease.term > shard.raft.term:
                    # granted by a newer leader that has since failed; this leader is stale
                    continue
                if directory is None or directory.term != shard.raft.term:
                    is_noted = shard.machine[CacheMachine].node(session) is not None
                else:
                    is_noted = (
                        session in directory._unclear or session in directory.activity(name).sharers
                    )
                if not is_noted and not self.unsound & {node, client.name}:
                    text = f"{client.name}, session {session}, can read {name!r} of shard {number}"
                    raise Violation("directory tracks every copy", f"{text}, which {node} leads")

    def leader(self, place: int) -> tuple[str, int] | None:
        """Return (leader name, shard number) for the selected shard, or None if it has no
        leader.
        """
        number = sorted(self.names)[place % len(self.names)]
        led = max(self._serving_leaders(number), key=lambda led: led[1].raft.term, default=None)
        return None if led is None else (led[0], number)

    def _serving_leaders(self, number: int) -> Iterator[tuple[str, Shard, KeyDirectory | None]]:
        for name, node in self.nodes.items():
            shard = None if node.engine is None else node.engine.shards.get(number)
            if shard is not None and shard.in_service:
                assert node.engine is not None
                yield name, shard, directory_of(node.engine, number)

    def pending_operations(self) -> list[str]:
        """Describe the cache operations that are still pending on leaders."""
        return [
            f"{node}: {[*known._busy]} of shard {number} wait, and {len(known._flushes)} flushes"
            for number in self.names
            for node, _, known in self._serving_leaders(number)
            if known is not None and (known._busy or known._flushes or known._expiring)
        ]

    def sessions(self) -> list[str]:
        """Describe the records of client sessions that remain in the nodes' cache state."""
        left = []
        for name, node in self.nodes.items():
            for number in self.names if node.engine is not None else ():
                assert node.engine is not None
                shard, directory = node.engine.shards.get(number), directory_of(node.engine, number)
                if shard is not None and (known := list(shard.machine[CacheMachine].nodes())):
                    left.append(f"{name}: shard {number} has {known}")
                if directory is not None and (
                    directory.sharers or directory.copies.count or directory._unclear
                ):
                    left.append(f"{name}: directory {number} has {directory.sharers}")
        return left


def directory_of(engine: Engine, number: int) -> KeyDirectory | None:
    """Return the directory that a node keeps as the current or recent leader of a shard."""
    return service_of(engine, CacheService)._directories.get(number)
