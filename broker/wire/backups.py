"""Protocol for recording the outcome of backups. Shard 0 stores the record."""

import re
from typing import Final

import msgspec

from broker.wire.base import ClientCommand, ClientOperation

EVERY_DAYS_MAX: Final = 366
FAILURE_LENGTH_MAX: Final = 200
JOBS_MAX: Final = 100
"""Maximum number of tracked jobs. A further one replaces the job that ran longest ago."""
NO_COPY: Final = "the file was written, but the job no longer has a copy command"


class BackupJob(msgspec.Struct, frozen=True):
    """The last run of one job that takes regular backups."""

    name: str  #: "" for the unnamed job
    every_ms: int
    ran_ms: int  #: the Unix time at which it succeeded or failed
    failure: str  #: why it failed; "": it succeeded
    copies: bool  #: whether this or an earlier run had a copy command


class BackupRecord(msgspec.Struct, frozen=True):
    """The last backup, and the state of regular backups."""

    last_ms: int = 0  #: the Unix time of the last successful backup of any kind; 0: none
    jobs: tuple[BackupJob, ...] = ()  #: in the order of their last runs


class BackupStatus(BackupRecord, frozen=True):
    """The last backup, and the regular ones that are overdue."""

    overdue: tuple[str, ...] = ()  #: names of jobs


class RecordBackup(ClientOperation, frozen=True, tag=173):
    """Record that a backup has just succeeded, or that a regular one has failed. Confirmed."""

    every_ms: int = 0  #: 0 for a one-off backup
    failure: str = ""
    job: str = ""
    copies: bool = False


class UnwatchBackups(ClientOperation, frozen=True, tag=174):
    """Stop expecting regular backups. Confirmed."""

    job: str | None = None  #: None: all jobs


class BackupFinish(ClientCommand, frozen=True, tag=173):
    """Store the outcome of a backup."""

    every_ms: int
    failure: str
    job: str = ""
    copies: bool = False


class BackupsUnwatch(ClientCommand, frozen=True, tag=174):
    """Stop expecting regular backups."""

    job: str | None = None


BackupOperation = RecordBackup | UnwatchBackups
BackupCommand = BackupFinish | BackupsUnwatch
BACKUP_CHANGES: Final[dict[type[ClientOperation], type[ClientCommand]]] = {
    RecordBackup: BackupFinish,
    UnwatchBackups: BackupsUnwatch,
}


def interval_error(every_ms: int) -> str:
    """Return why regular backups cannot have this interval, or ""."""
    is_valid = 1000 <= every_ms <= EVERY_DAYS_MAX * 86_400_000
    return "" if is_valid else f"the interval must be between 1 second and {EVERY_DAYS_MAX} days"


def job_error(job: str) -> str:
    """Return why a job cannot have this name, which is also used in file names, or ""."""
    is_valid = re.fullmatch(r"[A-Za-z0-9_.-]{0,64}", job)
    return "" if is_valid else "a job's name is limited to 64 letters, digits, '_', '.' and '-'"


def outcome_error(outcome: RecordBackup) -> str:
    """Return why an outcome cannot be recorded, or ""."""
    if len(outcome.failure) > FAILURE_LENGTH_MAX:
        return f"failure is limited to {FAILURE_LENGTH_MAX} characters"
    if fault := job_error(outcome.job):
        return fault
    if outcome.every_ms:
        return interval_error(outcome.every_ms)
    return "only a regular backup's failure is recorded: set every_ms" if outcome.failure else ""
