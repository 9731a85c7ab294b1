"""Finds the unfinished workflows that the IDs of `task revoke` and `task dismiss` stand for."""

from collections.abc import Collection, Sequence
from typing import Final, NamedTuple

from broker.client import Client
from broker.client.session.checks import chunked
from broker.tasks.search_progress import report_progress
from broker.tasks.workflow.queues import LINKED_IDS_MAX
from broker.tasks.workflow.status import IdKind, Workflow, find_open_ids, resolve_id
from broker.text.formatting import count_text, excerpt

RESOLVED_MAX: Final = 20
"""With more IDs than this, only those that a queued message leads to are resolved."""


class OpenWorkflows(NamedTuple):
    """What a list of IDs stands for. Any other ID is unknown, a sent task, or was not read."""

    found: dict[str, Workflow]  #: by the given ID
    inner: list[str]  #: unsent steps that others follow, which do not stand for their workflow
    gaps: list[str]  #: why a queued step may have been missed
    finished: list[str]

    def outermost(self) -> list[Workflow]:
        """Return each workflow once, and omit those that are a part of another."""
        kept: dict[str, Workflow] = {}
        steps: set[str] = set()
        for each in sorted(self.found.values(), key=lambda each: -len(each.step_ids)):
            if not each.step_ids <= steps:
                kept[each.status.id] = each
                steps |= each.step_ids
        ids = dict.fromkeys(each.status.id for each in self.found.values())
        return [kept[id] for id in ids if id in kept]

    def warnings(self, advice: str) -> list[str]:
        if not self.inner:
            return self.gaps
        others = f" and {count_text(len(self.inner) - 1, 'other ID')}" if self.inner[1:] else ""
        ids = f"{excerpt(self.inner[0])}{others}"
        return [*self.gaps, f"not sent yet, and not the last step of a workflow: {ids}; {advice}"]


def behind_ids(client: Client, ids: Sequence[str], known: Collection[str] = ()) -> OpenWorkflows:
    """Return the workflows of the groups and the unsent last steps among IDs without a message.

    Args:
        known: IDs that an earlier call has found, which may have been sent since.
    """
    named, gaps = named_in_queues(client, ids)
    found, inner, finished = {}, [], []
    # That search can miss a step that is sent while it runs.
    candidates = [id for id in ids if id in named or id in known or len(ids) <= RESOLVED_MAX]
    for done, id in enumerate(candidates):
        report_progress(f"reading workflow {done + 1:,} of {len(candidates):,}")
        each = resolve_id(client, id)
        is_task = each.kind is IdKind.TASK and not (id in known or _is_just_sent(id, each))
        if each.status.is_finished:
            finished.append(id)
        if is_task or each.kind is IdKind.UNKNOWN or each.status.is_finished:
            continue
        if each.kind is IdKind.UNSENT and each.workflow_id != id:
            inner.append(id)
        else:
            found[id] = each
    steps = {id for each in found.values() for id in each.step_ids}
    return OpenWorkflows(found, [id for id in inner if id not in steps], gaps, finished)


def _is_just_sent(id: str, workflow: Workflow) -> bool:
    """Return whether an ID that had no message a moment ago is now its workflow's current step."""
    is_last = workflow.workflow_id == id and len(workflow.step_ids) > 1
    return is_last and any(each.task_id == id for each in (*workflow.waiting, *workflow.running))


def named_in_queues(client: Client, ids: Sequence[str]) -> tuple[set[str], list[str]]:
    """Call `find_open_ids` for any number of IDs."""
    answers = [find_open_ids(client, some) for some in chunked(ids, LINKED_IDS_MAX)]
    gaps = dict.fromkeys(gap for _, some in answers for gap in some)
    return {id for some, _ in answers for id in some}, list(gaps)


def around_ids(client: Client, ids: Sequence[str]) -> OpenWorkflows:
    """Return the whole workflow of each step or group."""
    found: dict[str, Workflow] = {}
    by_step: dict[str, Workflow] = {}
    gaps: dict[str, None] = {}
    finished = []
    for done, id in enumerate(ids):
        report_progress(f"reading workflow {done + 1:,} of {len(ids):,}")
        if (each := by_step.get(id)) is None:
            each = whole_workflow(client, id)
            by_step |= dict.fromkeys(each.step_ids, each)
        if each.kind is IdKind.UNKNOWN:
            gaps |= dict.fromkeys(each.status.gaps)
        elif each.status.is_finished:
            finished.append(id)
        else:
            found[id] = each
    return OpenWorkflows(found, [], list(gaps), finished)


def whole_workflow(client: Client, id: str) -> Workflow:
    """Return the workflow whose ID `delay()` has returned, given any of its steps or groups."""
    found = resolve_id(client, id)
    return found if found.workflow_id == id else resolve_id(client, found.workflow_id)
