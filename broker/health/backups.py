"""The health check for regular backups."""

from broker.health.rules import WARNING, CheckInput, CheckResults, rule
from broker.text.formatting import duration_text, timestamp_text
from broker.wire.backups import NO_COPY, BackupStatus


@rule(
    "operations/runbook.md#a-backup-failed-or-is-overdue",
    "Check the backup job's log and settings, and run the job again. If you removed the job or "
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
        if job.failure == NO_COPY:
            text = (
                f"{subject} no longer has a copy command, so its file of {when} was not copied, "
                "although its log shows no error. Set RAFTMQ_BACKUP_COPY_COMMAND again."
            )
            yield WARNING, text, "/status"
        elif job.failure:
            last = timestamp_text(backup.last_ms) if backup.last_ms else "none recorded"
            scope = " of any job" if len(backup.jobs) > 1 else ""
            text = f"{subject} failed at {when}: {job.failure}. Last success{scope}: {last}."
            yield WARNING, text, "/status"
        elif job.name in backup.overdue:
            every = duration_text(job.every_ms / 1000)
            text = f"{subject} is overdue: it is expected every {every}, and last ran at {when}."
            yield WARNING, text, "/status"


def backup_suggestions(backup: BackupStatus | None) -> list[str]:
    """Return a note for `raftmq doctor` if no regular backups are expected, or none is copied."""
    if backup is None or any(job.copies for job in backup.jobs):
        return []
    if backup.jobs:
        text = (
            "no backup job has a copy command: set RAFTMQ_BACKUP_COPY_COMMAND, unless the files "
            "are already stored off the nodes' machines, as on a network volume"
        )
        return [text]
    text = "no backup has been recorded yet"
    if backup.last_ms:
        text = f"the last backup was at {timestamp_text(backup.last_ms)}, but no job is tracked"
    advice = (
        "`raftmq install` starts one after the installation, and then daily; "
        "if you have no such job, schedule `raftmq backup DIRECTORY --every 1d`"
    )
    return [f"{text}: {advice}"]
