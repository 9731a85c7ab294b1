"""Protocol for recording the outcome of backups. Shard 0 stores the record."""

from __future__ import annotations

from typing import Final, TypeAlias

import msgspec

from broker.wire.base import ClientCommand, ClientOperation

EVERY_DAYS_MAX: Final = 366
FAILURE_LENGTH_MAX: Final = 200


class BackupRecord(msgspec.Struct, frozen=True):
    """The last backup, and the state of regular backups. Times are Unix times."""

    last_ms: int = 0  #: when the last successful backup of any kind finished; 0: none is recorded
    every_ms: int = 0  #: the interval of regular backups; 0: none are expected
    regular_ms: int = 0  #: when the last regular backup succeeded or failed
    failure: str = ""  #: why it failed; "": it succeeded


class BackupStatus(BackupRecord, frozen=True):
    """The last backup, and whether the next regular one is overdue."""

    is_overdue: bool = False


class RecordBackup(ClientOperation, frozen=True, tag=173):
    """Record that a backup has just succeeded, or that a regular one has failed. Confirmed."""

    every_ms: int = 0  #: 0 for a one-off backup
    failure: str = ""


class UnwatchBackups(ClientOperation, frozen=True, tag=174):
    """Stop expecting regular backups. Confirmed."""


class BackupFinish(ClientCommand, frozen=True, tag=173):
    """Store the outcome of a backup."""

    every_ms: int
    failure: str


class BackupsUnwatch(ClientCommand, frozen=True, tag=174):
    """Stop expecting regular backups."""


BackupOperation: TypeAlias = RecordBackup | UnwatchBackups
BackupCommand: TypeAlias = BackupFinish | BackupsUnwatch
BACKUP_CHANGES: Final[dict[type[ClientOperation], type[ClientCommand]]] = {
    RecordBackup: BackupFinish,
    UnwatchBackups: BackupsUnwatch,
}


def interval_error(every_ms: int) -> str:
    """Return why regular backups cannot have this interval, or ""."""
    is_valid = 1000 <= every_ms <= EVERY_DAYS_MAX * 86_400_000
    return "" if is_valid else f"the interval must be between 1 second and {EVERY_DAYS_MAX} days"


def outcome_error(outcome: RecordBackup) -> str:
    """Return why an outcome cannot be recorded, or ""."""
    if len(outcome.failure) > FAILURE_LENGTH_MAX:
        return f"failure is limited to {FAILURE_LENGTH_MAX} characters"
    if outcome.every_ms:
        return interval_error(outcome.every_ms)
    return "only a regular backup's failure is recorded: set every_ms" if outcome.failure else ""
