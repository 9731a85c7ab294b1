"""Shard model that forwards each applied entry to the lock checker in `ledger.py`."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from broker.wire.commands import AnyCommand
from broker.wire.effects import Effect
from raftlog.messages import Entry
from tests.simulation.locks.ledger import LockChecker
from tests.simulation.locks.plan import Lock
from tests.simulation.shard_model import ShardModel

EndsLease = Callable[[int, int, int, int], None]
"""Callback (shard, term, session, lease) for a lease expiry that was proposed in that term."""


@dataclass
class LockShardModel(ShardModel):
    locks: Sequence[Lock] = ()
    ends_lease: EndsLease = lambda *_: None
    broken: dict[str, int] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self._term = 0
        self.ledger = LockChecker(
            self.shard,
            self.machine,
            self.locks,
            lambda session, lease: self.ends_lease(self.shard, self._term, session, lease),
            self.broken,
        )

    def record_entry(self, entry: Entry, node: str) -> None:
        self._term = entry.term
        super().record_entry(entry, node)

    def _after_entry(self, commands: Sequence[AnyCommand], effects: Sequence[Effect]) -> None:
        self.ledger.check_entry(commands)
