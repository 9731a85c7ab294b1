"""The record of the last backup.

A backup is regular only if it states its interval. A one-off backup neither raises nor clears a
warning, because it does not show whether the scheduled job works.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from broker.shard.contract import Context
from broker.wire.backups import BackupFinish, BackupRecord, BackupStatus, BackupsUnwatch
from broker.wire.base import convert_struct

OVERDUE_INTERVALS: Final = 1.5
"""Intervals after which a backup is overdue. The margin allows for a slow or delayed one."""


class Backups:
    """The outcomes that `raftmq backup` has reported."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self.record = BackupRecord()

    def status(self, unix_ms: int) -> BackupStatus:
        record = self.record
        is_overdue = 0 < OVERDUE_INTERVALS * record.every_ms < unix_ms - record.regular_ms
        return convert_struct(BackupStatus, record, is_overdue=is_overdue)

    def finish(self, command: BackupFinish) -> None:
        now_ms = self._context.now_ms
        if command.every_ms:
            last_ms = self.record.last_ms
            self.record = BackupRecord(last_ms, command.every_ms, now_ms, command.failure)
        if not command.failure:
            self.record = replace(self.record, last_ms=now_ms)

    def unwatch(self, command: BackupsUnwatch) -> None:
        self.record = BackupRecord(self.record.last_ms)
