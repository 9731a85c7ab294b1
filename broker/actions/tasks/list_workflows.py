"""The action that lists open and failed workflows."""

from collections.abc import Iterable, Sequence
from typing import Annotated, Final

from msgspec import Meta
from msgspec.structs import replace

from broker.actions.action import ReadAction
from broker.actions.fields import InCommand
from broker.actions.tasks.run_filters import Since, TaskName
from broker.actions.times import check_time, resolve_time_ms
from broker.errors import ConfigError
from broker.system.clock import now_ms
from broker.tables import Columns, format_item_table, with_short_names
from broker.tasks.workflow_list.views import FailedWorkflow, OpenWorkflows, Workflow
from broker.text.formatting import age_text, excerpt, printable, timestamp_text
from broker.wire.access import Role
lazy from broker.client import Client
lazy from broker.tasks.workflow_list.failed import find_failed_workflows
lazy from broker.tasks.workflow_list.finder import WorkflowFinder

LISTED_DEFAULT: Final = 20
LISTED_MAX: Final = 200
OPEN: Final = "open"
FAILED: Final = "failed"
STATES: Final = (OPEN, FAILED)


class ListWorkflows(ReadAction):
    """List the oldest open chords, groups and chains, and the workflows that failed last.

    A chord is open until its body is sent or it fails, a chain until its last step is sent, and a
    group until its tasks have finished. A failed workflow is listed until its failed steps have
    been retried successfully, and a canceled one is not listed. A workflow is named after its last
    task. `raftmq task show ID` displays the stages.

    --name matches a workflow's name, and also the first task and the failed step of a failed one.
    --since applies to the start of an open workflow, and to the failure of a failed one.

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
    name: TaskName = ""
    state: Annotated[
        str, Meta(description="Comma-separated states: open, failed."), InCommand(metavar="STATES")
    ] = ""
    since: Since = ""

    def __post_init__(self) -> None:
        check_time("since", self.since)
        if not self._states or not self._states <= set(STATES):
            raise ConfigError(f"state '{excerpt(self.state)}' is not one of {', '.join(STATES)}")
        if self.name.isspace():
            raise ConfigError("name is blank: specify a value or omit it")

    @property
    def _states(self) -> set[str]:
        return set(self.state.lower().replace(",", " ").split() if self.state else STATES)

    def act(self, client: Client) -> OpenWorkflows:
        filters = self.name.strip(), resolve_time_ms(client, "since", self.since) or 0
        found = OpenWorkflows(workflows=[], has_more=False, now_ms=now_ms(), gaps=[])
        if OPEN in self._states:
            found = WorkflowFinder(client).find(self.limit, *filters)
        if FAILED not in self._states:
            return found
        failed, gaps = find_failed_workflows(client, self.limit + 1, *filters)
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
            "ID": lambda each: each.workflow_id,
            "KIND": lambda each: each.kind,
            "TASK": lambda each: each.name or None,
            **_subject_columns(answer.workflows),
            "AGE": age,
            "FINISHED": lambda each: f"{each.finished:,} of {each.size:,}{_bound(each.is_exact)}",
            "FAILED": lambda each: f"{each.failed:,}{_bound(each.is_failed_exact)}",
            "WAITING FOR": lambda each: each.waits_for,
        }
        lines = [f"No {OPEN if OPEN in self._states else FAILED} workflows were found."]
        if answer.workflows:
            lines = [format_item_table(answer.workflows, columns, kept=len(columns))]
        if answer.failed:
            columns = {
                "ID": lambda each: each.workflow_id,
                "TASK": lambda each: each.name,
                **_subject_columns(answer.failed),
                "FAILED AT": lambda each: timestamp_text(each.step.ended_ms),
                "STEP": lambda each: with_short_names(each.step.text, [each.step.task]),
            }
            table = format_item_table(answer.failed, columns, kept=len(columns))
            lines = [*lines, ""] if OPEN in self._states else []
            lines += ["Failed workflows (`raftmq task retry --workflow ID` retries one):", table]
        if answer.has_more or answer.has_more_failed:
            lines.append(f"There may be more (--limit lists up to {LISTED_MAX}).")
        return "\n".join(lines + [f"Incomplete: {printable(gap)}" for gap in answer.gaps])


def _subject_columns(rows: Sequence[Workflow | FailedWorkflow]) -> Columns:
    """Return the columns that tell the runs of a pipeline apart, unless they would be empty."""
    columns: Columns = {
        "TENANT": lambda each: each.key or None,
        "IDENTIFIERS": lambda each: " ".join(each.identifiers) or None,
    }
    return {header: cell for header, cell in columns.items() if any(map(cell, rows))}


def _bound(is_exact: bool) -> str:
    return "" if is_exact else "+"


ACTIONS: Final = (ListWorkflows,)
