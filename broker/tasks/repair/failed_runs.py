"""Describes a failed run for its retry, from the history and its kept message, and finds the
later runs of its task.
"""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import islice
from typing import Final, NamedTuple

from msgspec.structs import replace

from broker.client.queues.messages import Found
from broker.client.tasks.gaps import SLACK_MS
from broker.client.tasks.runs import TaskRun
from broker.protocol import Content
from broker.tasks.model.links import UNKNOWN_LINKS, Links, read_links
from broker.tasks.model.status import Status
from broker.tasks.repair import kept as kept_messages
from broker.tasks.repair.kept import KeptTask, own_retry_id
from broker.tasks.repair.retry_message import retry_id, workflow_ids
from broker.text.secret_arguments import NOT_KEPT
from broker.wire.task_ends import (
    FAILED_NAMES,
    FINAL_STATES,
    RETRIABLE,
    STATE_NAMES,
    is_failed_body,
)
from broker.wire.tasks import TaskFilter
lazy from broker.client.client import Client

SEARCH_US: Final = 4000
PASS_US: Final = 0.007
READ_US: Final = 15
"""Approximate times, in microseconds, to start a history search, skip a run and read a run."""
READ_REPEAT_US: Final = 300
"""The same to read a run for `TaskFilter.repeats`, which is often the only one in its block."""
UNCHECKED_RUNS: Final = 4096
"""Typical number of runs that are too recent for `TaskFilter.repeats` to skip them."""

_RETRIABLE_NAMES: Final = tuple(STATE_NAMES[state] for state in RETRIABLE)

ProgressReporter = Callable[[str], object]


class OverBudget(Exception):
    """A search for later runs would take longer than its caller allows."""


class FailedRun(NamedTuple):
    """The fields of a failed run that are needed to decide on a retry."""

    task_id: str
    task: str
    queue: str
    ended_ms: int
    new_id: str
    is_lost: bool
    has_message: bool
    long_id: str = ""  #: the full task id, if the history truncated it to `task_id`
    keeps_arguments: bool = True  #: false if `keep_arguments=False` applied to the run
    is_retained: bool = False  #: the history keeps its later runs for longer than other runs
    links: Links = UNKNOWN_LINKS
    is_chord_body: bool = False  #: it was never sent, and runs once its chord is repaired
    kept: Found | None = None  #: the kept message to send, because the history has no copy
    priority: int = 0  #: of that message
    is_recorded: bool = True  #: false if only that message is left of the run
    sent_ms: int | None = None
    workflow_ids: tuple[str, ...] = ()  #: see the function of that name

    @classmethod
    def from_run(
        cls, run: TaskRun, *, has_message: bool, content: Content | None = None
    ) -> FailedRun:
        """Build a `FailedRun` from a history entry and, if available, its message `content`."""
        id = None if content is None else content.headers["id"]
        long_id = id if isinstance(id, str) and id != run.task_id else ""
        new_id, is_lost = retry_id(run), run.state == Status.LOST
        known = run.task_id, run.task, run.queue, run.ended_ms
        kept = run.arguments != NOT_KEPT, run.state in FAILED_NAMES
        links = UNKNOWN_LINKS if content is None else _links_of(content)
        is_body = is_failed_body(run.sent_ms, run.error)
        failed = cls(*known, new_id, is_lost, has_message, long_id, *kept, links, is_body)
        ids = (run.group_id,) if content is None else workflow_ids(content)
        return failed._replace(sent_ms=run.sent_ms, workflow_ids=ids)

    @property
    def full_id(self) -> str:
        """The untruncated task id, as used by queues and the result store."""
        return self.long_id or self.task_id

    def with_message(self, task: KeptTask) -> FailedRun:
        """Return this run with the kept message to send, whose links are not read yet."""
        long_id = "" if task.full_id == self.task_id else task.full_id
        run = self._replace(has_message=True, long_id=long_id)
        return run._replace(kept=task.place, priority=task.priority)

    @classmethod
    def from_kept(cls, task: KeptTask) -> FailedRun:
        """Build a `FailedRun` for a kept message whose run is not in the history."""
        run = cls.from_run(task.run, has_message=True).with_message(task)
        return run._replace(new_id=own_retry_id(task.place, task.full_id), is_recorded=False)


def _links_of(content: Content) -> Links:
    return read_links(content.headers, content.body, content.properties)


def ignore_progress(text: str) -> None:
    pass


# --- kept messages ----------------------------------------------------------------------


def add_kept_tasks(
    client: Client, runs: list[FailedRun], wanted: TaskFilter, accepts: Callable[[TaskRun], bool]
) -> list[FailedRun]:
    """Give these runs their kept messages, and add the matching ones that the history lacks."""
    found = kept_messages.search_kept(client, wanted)
    lacking = (run.task_id for run in runs if not (run.has_message or run.is_chord_body))
    found |= kept_messages.find_kept(client, [id for id in lacking if id not in found])
    complete = []
    for run in runs:  # newest first
        task = None if run.is_chord_body else found.get(run.task_id)
        if task is None or task.is_later_than(run.ended_ms):
            complete.append(run)
        else:
            complete.append(run if run.has_message else run.with_message(task))
            del found[run.task_id]
    others = [each for each in found.values() if each.matches(wanted) and accepts(each.run)]
    # The filter has excluded those that are recorded, and it knows more about a recorded run.
    complete += (run for run in runs_of_kept(client, others) if not run.is_recorded)
    return sorted(complete, key=lambda run: -run.ended_ms)


def runs_of_kept(client: Client, tasks: Sequence[KeptTask]) -> list[FailedRun]:
    """Return the failed run of each kept message, from the history if it is there."""
    unrecorded = [FailedRun.from_kept(each) for each in tasks]
    earlier = [run._replace(ended_ms=max(0, run.ended_ms - SLACK_MS)) for run in unrecorded]
    ids, last = {run.task_id for run in earlier}, dict[str, TaskRun]()
    for found in _later_runs(client, earlier, ignore_progress, math.inf):
        if found.task_id in ids and found.state in _RETRIABLE_NAMES:
            last.setdefault(found.task_id, found)
    runs = []
    for task, run in zip(tasks, unrecorded, strict=True):
        end = last.get(run.task_id)
        if end and not task.is_later_than(end.ended_ms):
            runs.append(FailedRun.from_run(end, has_message=True).with_message(task))
        else:
            runs.append(run)
    return runs


def read_kept_details(client: Client, runs: Sequence[FailedRun]) -> list[FailedRun]:
    """Add the links of the runs' kept messages, and the ID of any retry that has started."""
    own_ids = {run.kept: own_retry_id(run.kept, run.full_id) for run in runs if run.kept}
    previews = kept_messages.read_previews(client, own_ids)
    details = {place: (_links_of(content), workflow_ids(content)) for place, content in previews}
    claims = kept_messages.read_claims(client, own_ids.values())

    def detailed(run: FailedRun, place: Found) -> FailedRun:
        claim = claims.get(own_ids[place])
        new_id = claim.task_id if claim and must_adopt(run, own_ids[place], claim) else run.new_id
        links, ids = details.get(place, (UNKNOWN_LINKS, run.workflow_ids))
        return run._replace(new_id=new_id, links=links, workflow_ids=ids)

    return [run if run.kept is None else detailed(run, run.kept) for run in runs]


def must_adopt(run: FailedRun, own_id: str, claim: kept_messages.RetryClaim) -> bool:
    """Return whether a claim is for this run, and not for an earlier run of the same task ID."""
    return not run.is_recorded or claim.task_id == own_id


# --- later runs -------------------------------------------------------------------------


def latest_final_runs(
    client: Client,
    runs: Sequence[FailedRun],
    say: ProgressReporter = ignore_progress,
    budget_us: float = math.inf,
) -> tuple[dict[str, TaskRun], dict[str, int]]:
    """Look up when the given failed tasks and their retries last finished and last succeeded.

    Return the last final run and the time of the last success, each by task id.

    Raises:
        OverBudget: Every way to search is estimated to take longer than `budget_us`.
    """
    last: dict[str, TaskRun] = {}
    succeeded: dict[str, int] = {}
    ids = {id for run in runs for id in (run.task_id, run.new_id)}
    for found in _later_runs(client, runs, say, budget_us):
        if found.task_id in ids:
            last.setdefault(found.task_id, found)
            if found.state == Status.SUCCEEDED:
                succeeded.setdefault(found.task_id, found.ended_ms)
    return last, succeeded


def later_run(run: FailedRun, last: Mapping[str, TaskRun]) -> TaskRun | None:
    """Return the task's entry in the first result of `latest_final_runs`, if it follows `run`."""
    found = last.get(run.task_id)
    if found is not None and found.state == Status.REVOKED and not run.is_recorded:
        return None  # the run that was kept, if a shutdown has canceled it
    if found is not None and found.state == Status.IGNORED and _was_sent_before(found, run):
        return None  # the run that this one has replaced, which was recorded late
    return found if found is not None and found.ended_ms > run.ended_ms else None


def _was_sent_before(found: TaskRun, run: FailedRun) -> bool:
    return found.sent_ms is not None and found.sent_ms < (run.sent_ms or run.ended_ms)


def _later_runs(
    client: Client, runs: Sequence[FailedRun], say: ProgressReporter, budget_us: float
) -> Iterator[TaskRun]:
    """Yield runs that include the later final runs of these tasks, each task's newest first.

    One search for `repeats` skips the successes of all other tasks. It is abandoned if separate
    searches are cheaper, because there are many other failures or the nodes ignore the hint.
    """
    if len(runs) > 1 and all(run.is_retained for run in runs):
        say("searching for later runs")
        since_ms = min(run.ended_ms for run in runs)
        wanted = TaskFilter(since_ms=since_ms, states=FINAL_STATES, repeats=True)
        later = client.tasks.history(wanted, limit=1, within=0, check_gap=False).left
        separate_us = min(len(runs) * (SEARCH_US + later * PASS_US), later * READ_US)
        most = UNCHECKED_RUNS + 2 * len(runs) + int(separate_us / READ_REPEAT_US)
        found = client.tasks.runs(wanted)
        yield from islice(found, int(min(most, budget_us / READ_US)))
        if next(found, None) is None:
            return
    for wanted in _history_filters(client, runs, say, budget_us):
        yield from client.tasks.runs(wanted)


def _history_filters(
    client: Client, runs: Sequence[FailedRun], say: ProgressReporter, budget_us: float
) -> Iterator[TaskFilter]:
    """Yield history filters that find later runs of these tasks that reached a final state.

    For each task name, choose the cheaper strategy: one search per id, which skips nearly all
    history blocks, or a single search that reads every run with that name.
    """
    by_name: dict[str, list[FailedRun]] = {}
    for run in runs:
        by_name.setdefault(run.task, []).append(run)
    done = 0
    for name, named in by_name.items():
        whole = TaskFilter(
            since_ms=min(run.ended_ms for run in named),
            states=FINAL_STATES,
            task=name,
            repeats=all(run.is_retained for run in named),
        )
        later = client.tasks.history(whole, limit=1, within=0, check_gap=False).left
        separate_us, whole_us = len(named) * (SEARCH_US + later * PASS_US), later * READ_US
        budget_us -= min(separate_us, whole_us)
        if budget_us < 0:
            raise OverBudget
        if separate_us > whole_us:
            say(f"searching {later:,} history entries for later runs of {name}")
            yield whole
            done += len(named)
            continue
        for run in named:
            say(f"searching for later runs: {done:,} of {len(runs):,}")
            # A free-text search for the id also matches the task's children, including its retry.
            yield replace(whole, since_ms=run.ended_ms, text=run.task_id)
            done += 1
