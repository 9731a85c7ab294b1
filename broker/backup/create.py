"""Makes a backup: a file with all that a source gives of each shard.

    bodies of each shard       the long part
    --> round after round      the state of all shards, and what their logs have got meanwhile
    --> the last three rounds  settled | least | until: see `take`
    --> verified, and only then called by its name

The source is a running cluster (`broker/cli/commands/backup_source.py`), or the disks that are left
of one (`surviving_disks.py`).
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple, Protocol

from broker.backup.file_format import FORMAT, Backup, BackupEnd, BackupHeader, NewBackup, ShardEnd
from broker.backup.restored_state import bodies_of, restored
from broker.cluster.backup import (
    BackupAnswer,
    BackupProgress,
    BackupRequest,
    BackupTicket,
    BodiesPart,
)
from broker.errors import Unavailable
from broker.wire.plans import TOPOLOGY
from broker.wire.status import moment_text, printable

ROUNDS_MAX: Final = 50


class PartSource(Protocol):
    """A cluster that gives parts of a backup."""

    info: BackupTicket

    def part(self, shard: int, request: BackupRequest) -> BackupAnswer:
        """Return the next part of a shard."""


class BackupSummary(NamedTuple):
    """What a backup has, for people."""

    cluster: str
    until_ms: int
    bodies: int
    size: int
    losses: str


def described(file: Path, kept: BackupSummary) -> str:
    """What people read of a whole backup."""
    lost = f"\n{kept.losses}" if kept.losses else ""
    return (
        f"{file}: cluster '{printable(kept.cluster)}' as it was at {moment_text(kept.until_ms)}; "
        f"{kept.bodies:,} messages and values, {kept.size:,} bytes, verified{lost}"
    )


def made(
    source: PartSource,
    file: Path,
    say: Callable[[str], None],
    *,
    losses: str = "",
    before_verifying: Callable[[], None] = lambda: None,
) -> BackupSummary:
    """Make a backup. Raise `OSError` if the file cannot be written.

    losses: what may be missing, for people.
    """
    info = source.info
    began_ms = time.time_ns() // 1_000_000
    header = BackupHeader(FORMAT, info.cluster, info.shards, info.version, began_ms, losses)
    with NewBackup(file, header) as new:
        end = take(source, new.add, say)

        def verify(path: Path) -> BackupSummary:
            before_verifying()
            return checked(path, say)

        return new.finish(end, verify)


def checked(file: Path, say: Callable[[str], None]) -> BackupSummary:
    """Read a whole backup, and make the state of each shard as `raftmq restore` does.

    Raise `BackupBroken`, `FormatTooNew` or `OSError`.
    """
    with Backup(file) as opened:
        cluster = restored(opened)
        for shard in cluster.shards:
            say(f"verifies shard {shard.number} of {len(cluster.shards)}")
            for _ in bodies_of(opened, shard):
                pass
        bodies = sum(len(shard.needed) for shard in cluster.shards)
        header, end = opened.header, opened.end
        return BackupSummary(header.cluster, end.until_ms, bodies, opened.size, header.losses)


def take(source: PartSource, add: Callable[[Any], None], say: Callable[[str], None]) -> BackupEnd:
    """Fetch all parts, and return the `BackupEnd`.

    A round brings all shards to where their leaders are. Whatever happened before a round is in all
    shards after it. So with the last three rounds the shards fit together:

        settled   of transfers that arrived later, the arrival may be missing: they stay
        least     what came before counts, also if the leaders' clocks differ
        until     the time between the last two rounds: each shard counts as it was then
    """
    taking = NewParts(source, add)
    taking.fetch_bodies(say)
    rounds: list[dict[int, BackupProgress]] = []
    for number in range(1, ROUNDS_MAX + 1):
        say(f"fetches the newest changes ({number})")
        until_ms = taking.now_ms
        taking.fetch_newest()
        rounds = [*rounds[-2:], dict(taking.has)]
        if len(rounds) == 3 and all(map(taking.has_checkpoints_of, rounds)):
            settled, least, last = rounds
            least[TOPOLOGY] = last[TOPOLOGY]  # other shards may refer to its newest entries
            ends = [
                ShardEnd(n, last[n].checkpoint, settled[n].entry, least[n].entry)
                for n in range(source.info.shards)
            ]
            return BackupEnd(until_ms, ends)
    raise Unavailable(
        "no backup was made: the cluster writes faster than this command can read; run it nearer "
        "to the nodes, or when there is less to do"
    )


class NewParts:
    """What a new backup has of each shard."""

    def __init__(self, source: PartSource, add: Callable[[Any], None]) -> None:
        """add: takes a part of the backup."""
        self._source, self._add = source, add
        self.has = dict.fromkeys((*range(1, source.info.shards), TOPOLOGY), BackupProgress())
        """Shard 0 is asked last, so it has all that the others refer to."""
        self.now_ms = 0  #: the nodes' time at the last answer

    def fetch_bodies(self, say: Callable[[str], None]) -> None:
        """Fetch all bodies up to the checkpoints, which are most of a backup."""
        found = 0
        for shard in self.has:
            while True:
                answer = self._fetch(shard, only_bodies=True)
                if not isinstance(answer.part, BodiesPart):
                    break
                found += len(answer.part.bodies)
                say(f"shard {shard}: {found:,} messages and values are here, {answer.left:,} left")

    def fetch_newest(self) -> None:
        """Fetch all that the leaders have applied when they are first asked.

        The shards are asked in turn: a leader keeps its log only for who goes on asking.
        """
        reach: dict[int, int] = {}
        while not reach or any(
            not has.is_whole or has.entry < reach[shard] for shard, has in self.has.items()
        ):
            for shard in self.has:
                reach.setdefault(shard, self._fetch(shard).applied)

    def has_checkpoints_of(self, earlier: Mapping[int, BackupProgress]) -> bool:
        """Return whether the state of each shard is still the one of an earlier round."""
        return all(has.checkpoint == earlier[shard].checkpoint for shard, has in self.has.items())

    def _fetch(self, shard: int, *, only_bodies: bool = False) -> BackupAnswer:
        answer = self._source.part(shard, BackupRequest(self.has[shard], only_bodies))
        self.has[shard], self.now_ms = answer.has, answer.now_ms
        if answer.part is not None:
            self._add(answer.part)
        return answer
