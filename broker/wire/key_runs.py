"""Protocol for counting the runs in the task history by fairness key.

The counts are derived from the history on request, so they need no storage, cost nothing while
tasks run, and follow the history's retention and erasures. As in `tasks.py`, each operation does a
bounded amount of work on every shard.
"""

import msgspec

from broker.wire.base import ClientOperation
from broker.wire.tasks import Cursor


class CountKeyRuns(ClientOperation, frozen=True, tag=128):
    """Count the virtual host's finished runs by queue and fairness key. Reply: a `FoundKeyRuns`."""

    since_ms: int = 0
    until_ms: int = 0  #: 0: no limit
    queue: str = ""  #: "": all queues
    key: str = ""  #: "": all keys
    after: Cursor = ()


class KeyRuns(msgspec.Struct, array_like=True, gc=False):
    """The totals of some runs of one fairness key in one queue."""

    queue: str
    key: str  #: "": runs without a key
    runs: int = 0  #: excludes tasks that were revoked or merged before they started
    failed: int = 0
    revoked: int = 0
    ran_us: int = 0

    def add(self, other: KeyRuns) -> None:
        """Merge in further runs."""
        self.runs += other.runs
        self.failed += other.failed
        self.revoked += other.revoked
        self.ran_us += other.ran_us


class FoundKeyRuns(msgspec.Struct, frozen=True, array_like=True):
    """The runs counted in one search step. A key can occur more than once."""

    keys: list[KeyRuns]
    next: tuple[int, ...] | None
    left: int = 0  #: number of runs still to be scanned
