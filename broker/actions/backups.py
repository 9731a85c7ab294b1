"""Actions that change the cluster's record of backups."""

from typing import Annotated, Final

from msgspec import Meta

from broker.actions.action import Action, DoneView, Report
from broker.errors import ConfigError
from broker.wire import backups as wire
from broker.wire.access import Role
lazy from broker.client import Client


class RecordBackup(Action):
    """Record the outcome of a backup. Used by `raftmq backup`."""

    command = "backup record"  # `raftmq backup` has no subcommands, so this is only a route
    method = "POST"
    path = "/cluster/backup/record"
    role = Role.ADMIN

    every_ms: Annotated[int, Meta(description="The interval, or 0 for a one-off backup.")]
    failure: Annotated[str, Meta(description="Why a regular backup failed.")] = ""
    job: Annotated[str, Meta(description="The name of the scheduled job.")] = ""
    copies: Annotated[bool, Meta(description="Whether the job has a copy command.")] = False

    def __post_init__(self) -> None:
        if fault := wire.outcome_error(self._operation(0)):
            raise ConfigError(fault)

    def act(self, client: Client) -> DoneView:
        client.call(self._operation, None)
        return DoneView()

    def _operation(self, seq: int) -> wire.RecordBackup:
        return wire.RecordBackup(seq, self.every_ms, self.failure, self.job, self.copies)


class UnwatchBackups(Action):
    """Stop expecting regular backups, which ends the warning about a missed one.

    The next `raftmq backup --every` turns the check on again.
    """

    command = "cluster unwatch-backups"
    method = "POST"
    path = "/cluster/backup/unwatch"
    role = Role.ADMIN
    operation_name = "unwatchBackups"
    record = "unwatch backups"

    job: Annotated[str | None, Meta(description="Only this job, instead of all jobs.")] = None

    def act(self, client: Client) -> DoneView:
        client.call(lambda seq: wire.UnwatchBackups(seq, self.job), None)
        return DoneView()

    def report(self, client: Client, answer: DoneView) -> Report:
        scope = "" if self.job is None else f" of job {self.job!r}"
        text = f"no regular backups{scope} are expected until the next `raftmq backup --every`"
        return Report(text, {"done": answer.done})


ACTIONS: Final = (UnwatchBackups,)
