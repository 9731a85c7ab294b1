"""The record of the last backup.

A backup is regular only if it states its interval. A one-off backup neither raises nor clears a
warning, because it does not show whether the scheduled job works. Each job is tracked separately,
so that one machine's success cannot hide another's failure.
"""

from collections.abc import Container
from typing import Final

from msgspec.structs import replace

from broker.core.shard.contract import Context, Refusal
from broker.errors import Code
from broker.wire.backups import (
    JOBS_MAX,
    NO_COPY,
    BackupFinish,
    BackupJob,
    BackupRecord,
    BackupStatus,
    BackupsUnwatch,
)
from broker.wire.base import convert_struct

OVERDUE_INTERVALS: Final = 1.5
"""Intervals after which a backup is overdue. The margin allows for a slow or delayed one."""


class Backups:
    """The outcomes that `raftmq backup` has reported."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self.record = BackupRecord()

    def status(self, unix_ms: int, without: Container[str] = ()) -> BackupStatus:
        jobs = tuple(job for job in self.record.jobs if job.name not in without)
        overdue = tuple(
            job.name for job in jobs if unix_ms - job.ran_ms > OVERDUE_INTERVALS * job.every_ms
        )
        return convert_struct(BackupStatus, self.record, jobs=jobs, overdue=overdue)

    def finish(self, command: BackupFinish) -> None:
        now_ms = self._context.now_ms
        if command.every_ms:
            # A replaced machine has the same job, but not the settings that the operator added.
            copied = any(job.copies for job in self.record.jobs if job.name == command.job)
            failure = command.failure or (NO_COPY if copied and not command.copies else "")
            job = BackupJob(
                command.job, command.every_ms, now_ms, failure, copied or command.copies
            )
            self.record = replace(self.record, jobs=(*self._without(job.name), job)[-JOBS_MAX:])
        if not command.failure:
            self.record = replace(self.record, last_ms=now_ms)

    def unwatch(self, command: BackupsUnwatch) -> Refusal | None:
        jobs = () if command.job is None else self._without(command.job)
        if command.job is not None and jobs == self.record.jobs:
            names = ", ".join(sorted(repr(job.name) for job in jobs)) or "none"
            return Refusal(Code.NOT_FOUND, f"there is no such backup job (known jobs: {names})")
        self.record = replace(self.record, jobs=jobs)
        return None

    def _without(self, name: str) -> tuple[BackupJob, ...]:
        return tuple(job for job in self.record.jobs if job.name != name)
