"""The health check for regular backups."""

from __future__ import annotations

from broker.findings.rules import WARNING, CheckInput, CheckResults, rule
from broker.wire.backups import BackupStatus
from broker.wire.status import duration_text, timestamp_text


@rule(
    "operations/runbook.md#a-backup-failed-or-is-overdue",
    "Check the backup job's log, and run the job again. If you stopped it on purpose, run "
    "`raftmq cluster unwatch-backups`.",
    "RaftMQBackupMissed",
    "max by (job) (raftmq_backup_missed)",
    "== 1",
    "A regular backup of {{ $labels.job }} has failed or is overdue.",
    lasts="5m",
)
def _check_backups(seen: CheckInput) -> CheckResults:
    backup = seen.status.backup
    if backup is None or seen.is_outdated:
        return
    when = timestamp_text(backup.regular_ms)
    if backup.failure:
        last = timestamp_text(backup.last_ms) if backup.last_ms else "none recorded"
        text = f"The regular backup failed at {when}: {backup.failure}. Last success: {last}."
        yield WARNING, text, "/status"
    elif backup.is_overdue:
        every = duration_text(backup.every_ms / 1000)
        text = f"The regular backup is overdue: it is expected every {every}, and last ran at"
        yield WARNING, f"{text} {when}.", "/status"


def backup_suggestions(backup: BackupStatus | None) -> list[str]:
    """Return a note for `raftmq doctor` if no regular backups are expected."""
    if backup is None or backup.every_ms:
        return []
    text = "no backup has been recorded"
    if backup.last_ms:
        text = f"the last backup was at {timestamp_text(backup.last_ms)}, and no other is expected"
    return [f"{text}: schedule `raftmq backup FILE --every 1d` to be warned when one is missed"]
