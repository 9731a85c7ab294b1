"""Actions that show the depth, age and rates of a queue, or of all queues, over time."""

from itertools import dropwhile
from typing import Annotated, Final

from msgspec import Meta

from broker.actions.action import ReadAction
from broker.actions.fields import InCommand
from broker.actions.queues import QUEUE
from broker.actions.tasks.run_filters import parse_period
from broker.actions.times import check_time, parse_step_ms
from broker.errors import ConfigError
from broker.system.clock import now_ms
from broker.tables import Columns, format_item_table
from broker.text.formatting import age_text, excerpt, timestamp_text
from broker.wire.queue_history import (
    QueueHistory,
    QueueStep,
    resolution_of,
    retention_ms,
)
lazy from broker.client import Client

HOUR_MS: Final = 3_600_000
DEFAULT_STEPS_MS: Final = tuple(1000 * s for s in (10, 60, 300, 900, 3600, 6 * 3600))
DEFAULT_ROWS_MAX: Final = 30
STEP_RULE: Final = "a multiple of 10s within the last hour, of 5m within the last day, else of 1h"

COLUMNS: Final[Columns] = {
    "TIME": lambda each: timestamp_text(each.at_ms),
    "MAX READY": lambda each: each.ready_max,
    "MAX AGE": lambda each: age_text(each.oldest_age_max_s),
    "IN/S": lambda each: _rounded(each.publish_rate),
    "OUT/S": lambda each: _rounded(each.ack_rate),
    "MAX IN/S": lambda each: each.publish_rate_max,
    "MAX OUT/S": lambda each: each.ack_rate_max,
    "SAMPLED": lambda each: f"{each.coverage:.0%}",
}


def _rounded(rate: float | None) -> float | None:
    """Round a rate to one decimal, without turning a low rate into zero."""
    if rate is None:
        return None
    return round(rate, 1) if rate >= 1 else float(f"{rate:.2g}")


class _HistoryAction(ReadAction, kw_only=True):
    """The period and the output that both actions share."""

    since: Annotated[
        str,
        Meta(
            description="Start of the period, at most a week ago: 2h, 13:05, 2030-01-31T08:00Z, "
            "Unix ms or deploy. Defaults to an hour before its end."
        ),
        InCommand(metavar="TIME"),
    ] = ""
    until: Annotated[
        str, Meta(description="End of the period. Defaults to now."), InCommand(metavar="TIME")
    ] = ""
    step: Annotated[
        str,
        Meta(description=f"Length of each interval: {STEP_RULE}."),
        InCommand(metavar="TIME"),
    ] = ""

    def __post_init__(self) -> None:
        check_time("since", self.since)
        check_time("until", self.until)
        parse_step_ms(self.step)

    def _read(self, client: Client, queue: str | None) -> QueueHistory:
        since_ms, until_ms = parse_period(client, self.since, self.until)
        now = now_ms()
        end_ms = min(until_ms or now, now)
        if since_ms is None:
            since_ms = end_ms - HOUR_MS
        if since_ms > now:
            raise ConfigError(f"since is {timestamp_text(since_ms)}, which is in the future")

        def is_kept(step_ms: int) -> bool:
            return now - since_ms <= retention_ms(resolution_of(step_ms))

        if not is_kept(HOUR_MS):
            raise ConfigError("the period starts too early: the queue history is kept for 7 days")
        step_ms = parse_step_ms(self.step) or next(
            each
            for each in filter(is_kept, DEFAULT_STEPS_MS)
            if end_ms - since_ms <= each * DEFAULT_ROWS_MAX
        )
        if not is_kept(step_ms):
            raise ConfigError(f"step '{excerpt(self.step)}' must be {STEP_RULE}")
        return client.queue_history(queue, since_ms, step_ms=step_ms, until_ms=until_ms)

    def rows(self, answer: QueueHistory) -> list[QueueStep]:
        return answer.steps

    def text(self, answer: QueueHistory) -> str:
        steps = list(dropwhile(lambda each: not each.coverage, answer.steps))
        if not steps:
            return "No samples in this period. Queues are sampled every 10 seconds."
        table = format_item_table(steps, COLUMNS)
        if len(steps) == len(answer.steps):
            return table
        return f"{table}\nNo samples in this period before {timestamp_text(steps[0].at_ms)}."


class ShowQueueHistory(_HistoryAction):
    """Show a queue's ready messages, oldest message age and rates over time, for up to a week.

    Queues are sampled every 10 seconds, and MAX is the highest sample in an interval. IN/S and
    OUT/S are the mean rates of published and acknowledged messages. SAMPLED is below 100% if the
    cluster was down or the queue's leader changed. Temporary queues have no history, and a deleted
    queue loses its history.
    """

    command = "queue history"
    path = f"{QUEUE}/history"
    operation_name = "getQueueHistory"

    name: str

    def act(self, client: Client) -> QueueHistory:
        return self._read(client, self.name)


class ShowQueueTotals(_HistoryAction):
    """Show the ready messages and rates of all queues in a virtual host over time.

    The columns are those of `raftmq queue history`. The totals include queues that have since been
    deleted, but no temporary queues.
    """

    command = "queue totals"
    path = "/history/queues"
    operation_name = "getQueueTotals"
    asks_for_vhost = True

    def act(self, client: Client) -> QueueHistory:
        return self._read(client, None)


ACTIONS: Final = (ShowQueueHistory, ShowQueueTotals)
