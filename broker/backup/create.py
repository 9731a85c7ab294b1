"""Creates a backup file from the data of every shard.

1. Fetch the message bodies and stored values of each shard. This is the slowest phase.
2. Fetch the state of all shards and any new log entries, in repeated rounds. The last three rounds
   determine the point in time that the backup represents (see `fetch_parts`).
3. Apply the log entries, and store the resulting state in their place (`log_spool.py`).
4. Verify the file, and only then give it its final name.

The data comes either from a running cluster (`broker/cli/commands/backup_source.py`) or from the
surviving disks of a failed cluster (`surviving_disks.py`).
"""

import time
from collections.abc import Callable, Mapping
from pathlib import Path
from tempfile import TemporaryFile
from typing import Any, Final, NamedTuple, Protocol

from broker.backup.file_format import (
    FORMAT,
    Backup,
    BackupEnd,
    BackupHeader,
    BackupWriter,
    ShardEnd,
)
from broker.backup.log_spool import LogSpool
from broker.backup.restored_state import bodies_of, rebuild_cluster
from broker.core.cluster.backup import (
    BackupAnswer,
    BackupProgress,
    BackupRequest,
    BackupTicket,
    BodiesPart,
    CheckpointPart,
    EntriesPart,
)
from broker.core.shard.shard import has_commands
from broker.errors import Unavailable
from broker.text.formatting import printable, timestamp_text
from broker.wire.commands import Batch
from broker.wire.plans import TOPOLOGY

ROUNDS_MAX: Final = 50


class PartSource(Protocol):
    """A source from which the parts of a backup can be fetched."""

    info: BackupTicket

    def part(self, shard: int, request: BackupRequest) -> BackupAnswer:
        """Return the next piece of a shard's backup data."""


class BackupSummary(NamedTuple):
    """A summary of a backup's contents, for display."""

    cluster: str
    until_ms: int
    bodies: int
    size: int
    losses: str


def format_summary(file: Path, kept: BackupSummary) -> str:
    """Format the summary of a complete backup."""
    lost = f"\n{kept.losses}" if kept.losses else ""
    return (
        f"{file}: cluster '{printable(kept.cluster)}' as of {timestamp_text(kept.until_ms)}; "
        f"{kept.bodies:,} messages and values, {kept.size:,} bytes, verified{lost}"
    )


def create_backup(
    source: PartSource,
    file: Path,
    say: Callable[[str], None],
    *,
    losses: str = "",
    settled_ms: int | None = None,
    before_writing: Callable[[], None] = lambda: None,
    before_verifying: Callable[[], None] = lambda: None,
) -> BackupSummary:
    """Create and verify a backup, and return its summary.

    Args:
        losses: A human-readable description of the data that may be missing.
        settled_ms: If the shards are of different ages, the time of the oldest. Transfers that
            were completed later are sent again on restore.
        before_writing: Called for each part. It can raise an exception to abandon the backup.

    Raises:
        OSError: If the file cannot be written.
    """
    info = source.info
    began_ms = time.time_ns() // 1_000_000
    header = BackupHeader(FORMAT, info.cluster, info.shards, info.version, began_ms, losses)
    # The default temporary directory may be small, or less protected than that of the backups.
    with BackupWriter(file, header) as new, TemporaryFile(dir=file.parent) as temporary:

        def write(part: Any) -> None:
            before_writing()
            new.add(part)

        spool = LogSpool(temporary, write, info.version)

        def add_fetched(part: Any) -> None:
            before_writing()
            spool.add(part)

        end = fetch_parts(source, add_fetched, say, settled_ms)
        before_verifying()
        say("applying the latest changes")
        return new.finish(spool.compact(end), lambda path: verify_backup(path, say))


def verify_backup(file: Path, say: Callable[[str], None]) -> BackupSummary:
    """Verify a backup by rebuilding the state of every shard, as `raftmq restore` does.

    Raises:
        CorruptBackup: If the file is damaged or incomplete.
        FormatTooNew: If reading the file requires a later version.
        OSError: If the file cannot be read.
    """
    with Backup(file) as opened:
        cluster = rebuild_cluster(opened)
        for shard in cluster.shards:
            say(f"verifying shard {shard.number} of {len(cluster.shards)}")
            for _ in bodies_of(opened, shard):
                pass
        bodies = sum(len(shard.needed) for shard in cluster.shards)
        header, end = opened.header, opened.end
        return BackupSummary(header.cluster, end.until_ms, bodies, opened.size, header.losses)


def fetch_parts(
    source: PartSource,
    add: Callable[[Any], None],
    say: Callable[[str], None],
    settled_ms: int | None,
) -> BackupEnd:
    """Fetch all data for a backup, and return the final record with each shard's cut-off.

    Each round catches up with the leaders of all shards, so anything that happened before a round
    is present in every shard after that round. The last three rounds therefore define a consistent
    state:

    - `settled` is the log position after the first of these rounds. Transfers between shards that
      completed later are sent again on restore, because the backup may not include their arrival.
    - `least` is the log position after the second round. Entries up to it are always restored, even
      if the leaders' clocks differ.
    - `until_ms` is the time between the last two rounds. Each shard is restored as of this time.
    """
    unsettled: dict[int, int] = {}  # by shard, the index of the first entry after `settled_ms`

    def add_part(part: Any) -> None:
        add(part)
        if settled_ms is not None and isinstance(part, EntriesPart):
            for entry in filter(has_commands, part.entries):
                if Batch(entry.data).now_ms > settled_ms:
                    unsettled.setdefault(part.shard, entry.index)

    taking = PartFetcher(source, add_part)
    taking.fetch_bodies(say)
    rounds: list[dict[int, BackupProgress]] = []
    for number in range(1, ROUNDS_MAX + 1):
        say(f"fetching the latest changes (round {number})")
        until_ms = taking.now_ms
        taking.fetch_newest()
        rounds = [*rounds[-2:], dict(taking.progress)]
        if len(rounds) == 3 and all(map(taking.has_checkpoints_of, rounds)):
            settled, least, last = rounds
            # Keep all of the metadata shard, because other shards may refer to its newest entries.
            least[TOPOLOGY] = last[TOPOLOGY]
            for shard, index in unsettled.items():
                settled[shard] = BackupProgress(entry=index - 1)
            ends = [
                ShardEnd(n, last[n].checkpoint, settled[n].entry, least[n].entry)
                for n in range(source.info.shards)
            ]
            return BackupEnd(until_ms, ends)
    raise Unavailable(
        "no backup was made: the cluster writes faster than this command can read; run it closer "
        "to the nodes, or when the load is lower"
    )


class PartFetcher:
    """Fetches the parts of a new backup and tracks the progress of each shard."""

    def __init__(self, source: PartSource, add: Callable[[Any], None]) -> None:
        """Prepare to fetch from `source`, passing each part to `add`."""
        self._source, self._add = source, add
        self.progress = dict.fromkeys((*range(1, source.info.shards), TOPOLOGY), BackupProgress())
        """Progress by shard. The metadata shard comes last, so that it includes everything that the
        other shards refer to.
        """
        self.now_ms = 0  #: cluster time in the most recent response
        self._senders: dict[int, int] = {}  #: shard -> replica whose checkpoint is being fetched

    def fetch_bodies(self, say: Callable[[str], None]) -> None:
        """Fetch the message bodies and stored values up to each shard's checkpoint.

        These make up most of a backup.
        """
        found = 0
        for shard in self.progress:
            while True:
                answer = self._fetch(shard, only_bodies=True)
                if not isinstance(answer.part, BodiesPart):
                    break
                found += len(answer.part.bodies)
                say(f"shard {shard}: fetched {found:,} messages and values, {answer.left:,} left")

    def fetch_newest(self) -> None:
        """Run one round: fetch from each shard until the backup has caught up with its leader.

        The target is the last entry that the leader had applied at its first response in this
        round. Shards are polled round-robin, because a leader retains its log only while requests
        keep arriving.
        """
        reach: dict[int, int] = {}
        while not reach or any(
            not has.is_whole or has.entry < reach[shard] for shard, has in self.progress.items()
        ):
            for shard in self.progress:
                reach.setdefault(shard, self._fetch(shard).applied)

    def has_checkpoints_of(self, earlier: Mapping[int, BackupProgress]) -> bool:
        """Return whether every shard still has the same checkpoint as in an earlier round."""
        return all(
            has.checkpoint == earlier[shard].checkpoint for shard, has in self.progress.items()
        )

    def _fetch(self, shard: int, *, only_bodies: bool = False) -> BackupAnswer:
        answer = self._source.part(shard, BackupRequest(self.progress[shard], only_bodies))
        self.progress[shard], self.now_ms = answer.has, answer.now_ms
        if isinstance(answer.part, CheckpointPart):
            if answer.part.number and answer.replica != self._senders[shard]:
                # Start again, because replicas' checkpoints at one index can differ in their bytes.
                self.progress[shard] = BackupProgress(answer.has.bodies)
                return answer
            self._senders[shard] = answer.replica
        if answer.part is not None:
            self._add(answer.part)
        return answer
