"""The action that lists open and failed workflows."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Annotated, Final

from msgspec import Meta
from msgspec.structs import replace

from broker.actions.action import ReadAction
from broker.actions.fields import InCommand
from broker.actions.tasks.workflows.views import OpenWorkflows, Workflow
from broker.tables import Columns, format_item_table
from broker.wire.access import Role
from broker.wire.status import age_text, printable, timestamp_text

if TYPE_CHECKING:
    from broker.client import Client

LISTED_DEFAULT: Final = 20
LISTED_MAX: Final = 200


class ListWorkflows(ReadAction):
    """List the oldest open chords, groups and chains, and the workflows that failed last.

    A chord is open until its body is sent or it fails, a chain until its last step is sent, and a
    group until its tasks have finished. A failed workflow is listed until its failed steps have
    been retried successfully. `raftmq task show ID` displays the stages.

    Only RaftMQ's result backend reveals a chord that has no queued or running part. A count
    followed by `+` is a lower bound.
    """

    command = "task workflows"
    path = "/workflows"
    role = Role.APP
    operation_name = "listWorkflows"
    asks_for_vhost = True

    limit: Annotated[
        int,
        Meta(ge=1, le=LISTED_MAX, description="Maximum number of open and of failed workflows."),
        InCommand(metavar="N"),
    ] = LISTED_DEFAULT

    def act(self, client: Client) -> OpenWorkflows:
        from broker.actions.tasks.workflows.failed import find_failed_workflows
        from broker.actions.tasks.workflows.finder import WorkflowFinder

        found = WorkflowFinder(client).find(self.limit)
        failed, gaps = find_failed_workflows(client, self.limit + 1)
        return replace(
            found,
            failed=failed[: self.limit],
            has_more_failed=len(failed) > self.limit,
            gaps=list(dict.fromkeys(found.gaps + gaps)),
        )

    def rows(self, answer: OpenWorkflows) -> Iterable[Workflow]:
        return answer.workflows

    def text(self, answer: OpenWorkflows) -> str:
        def age(each: Workflow) -> str | None:
            return age_text(max(0, answer.now_ms - ms) / 1000) if (ms := each.started_ms) else None

        columns: Columns = {
            "ID": lambda each: each.id,
            "KIND": lambda each: each.kind,
            "NAME": lambda each: each.name or None,
            "AGE": age,
            "FINISHED": lambda each: f"{each.finished:,} of {each.size:,}{_bound(each.is_exact)}",
            "FAILED": lambda each: f"{each.failed:,}{_bound(each.is_failed_exact)}",
            "WAITING FOR": lambda each: each.waits_for,
        }
        lines = ["No open workflows were found."]
        if answer.workflows:
            lines = [format_item_table(answer.workflows, columns, kept=len(columns))]
        if answer.failed:
            columns = {
                "ID": lambda each: each.id,
                "NAME": lambda each: each.name,
                "FAILED AT": lambda each: timestamp_text(each.step.ended_ms),
                "STEP": lambda each: each.step.text,
            }
            table = format_item_table(answer.failed, columns, kept=len(columns))
            lines += [
                "",
                "Failed workflows (`raftmq task retry --workflow ID` retries one):",
                table,
            ]
        if answer.has_more or answer.has_more_failed:
            lines.append(f"There may be more (--limit lists up to {LISTED_MAX}).")
        return "\n".join(lines + [f"Incomplete: {printable(gap)}" for gap in answer.gaps])


def _bound(is_exact: bool) -> str:
    return "" if is_exact else "+"


ACTIONS: Final = (ListWorkflows,)
