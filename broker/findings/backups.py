"""The health check for regular backups."""

from __future__ import annotations

from broker.findings.rules import WARNING, CheckInput, CheckResults, rule
from broker.wire.backups import BackupStatus
from broker.wire.status import duration_text, timestamp_text


@rule(
    "operations/runbook.md#a-backup-failed-or-is-overdue",
    "Check the backup job's log, and run the job again. If you removed the job, its machine or "
    "its copy command on purpose, run `raftmq cluster unwatch-backups`, with `--job NAME` for a "
    "named job.",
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
    for job in sorted(backup.jobs, key=lambda job: job.name):
        subject = f"The regular backup job {job.name}" if job.name else "The regular backup"
        when = timestamp_text(job.ran_ms)
        if job.failure:
            last = timestamp_text(backup.last_ms) if backup.last_ms else "none recorded"
            scope = " of any job" if len(backup.jobs) > 1 else ""
            text = f"{subject} failed at {when}: {job.failure}. Last success{scope}: {last}."
            yield WARNING, text, "/status"
        elif job.name in backup.overdue:
            every = duration_text(job.every_ms / 1000)
            text = f"{subject} is overdue: it is expected every {every}, and last ran at {when}."
            yield WARNING, text, "/status"


def backup_suggestions(backup: BackupStatus | None) -> list[str]:
    """Return a note for `raftmq doctor` if no regular backups are expected."""
    if backup is None or backup.jobs:
        return []
    text = "no backup has been recorded"
    if backup.last_ms:
        text = f"the last backup was at {timestamp_text(backup.last_ms)}, and no other is expected"
    return [f"{text}: schedule `raftmq backup FILE --every 1d` to be warned when one is missed"]
