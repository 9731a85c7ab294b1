"""Reads finished runs and stored results within the time budget of a single request."""

import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from itertools import islice
from math import inf
from typing import Any, Final, NamedTuple

from broker.client import Client
from broker.client.session.checks import KEY_BYTES_MAX, chunked, decode_or_none
from broker.client.tasks.gaps import find_gap
from broker.errors import PreconditionFailed
from broker.tasks.cancellations import CanceledTimes, read_canceled
from broker.tasks.gap_notes import missing_runs_text
from broker.tasks.model.chord_keys import CHORD_KEY
from broker.tasks.model.links import UNKNOWN_LINKS, Links, read_links
from broker.tasks.model.status import Status
from broker.tasks.repair.kept import find_kept, own_retry_id, read_previews
from broker.tasks.repair.retry import SENT_KEY, Note
from broker.tasks.repair.retry_message import decode_kept_message, retry_id
from broker.tasks.workflow.graph import Graph, Node
from broker.tasks.workflow.stage_views import STOPPING
from broker.tasks.workflow.traces import (
    Trace,
    current_line,
    json_of,
    trace_of_result,
    trace_of_row,
)
from broker.tasks.workflow.views import TaskLine
from broker.wire.task_ends import RESULT_KEY, RETRIABLE, sanitize_name
from broker.wire.tasks import GoneWorker, HistorySize, TaskFilter

SEARCH_S: Final = 1.5
"""Time limit for one search."""
TIME_BUDGET_S: Final = 8.0
"""Time limit for the whole request. Searches that start later read only one batch of runs."""
STEP_ROWS: Final = 500
RESULTS_MAX: Final = 1000
RESULTS_PER_REQUEST: Final = 20
COMPLETIONS_PER_REQUEST: Final = 250
DETAILS_MAX: Final = 20
"""Maximum number of a workflow's kept messages, stored results and chord sizes that are read."""


class SearchBudget:
    """The remaining time budget of a request, and notes on what had to be skipped."""

    def __init__(self, seconds: float = TIME_BUDGET_S) -> None:
        self._ends = time.monotonic() + seconds
        self.gaps: list[str] = []

    def is_exhausted(self) -> bool:
        return time.monotonic() >= self._ends

    def search_deadline(self, seconds: float | None = None) -> float:
        """Return the `time.monotonic` deadline for a search that starts now."""
        ends = min(self._ends, time.monotonic() + (seconds or SEARCH_S))
        return inf if self._ends == inf else ends

    def note_gap(self, gap: str) -> None:
        """Record a note for the user about information that is missing from the response."""
        if gap not in self.gaps:
            self.gaps.append(gap)


class FoundRuns(NamedTuple):
    """The runs found by a search, newest first."""

    traces: list[Trace]
    is_complete: bool


class HistoryReader:
    """Reads finished runs, stored results and disconnected workers from the cluster."""

    def __init__(
        self, client: Client, limits: SearchBudget, size: HistorySize | None = None
    ) -> None:
        self._client, self.limits = client, limits
        size = size or client.tasks.size()
        self.is_kept, self.oldest_ms = size.keep_ms > 0, size.oldest_ms
        self._size = size
        if not self.is_kept:
            limits.note_gap("Finished runs are not shown because the task history is disabled.")

    def note_deleted_runs(self, since_ms: int) -> None:
        """Note a gap if runs since a time, or since any time for 0, may have been deleted."""
        gap = find_gap(self._size, TaskFilter(since_ms=since_ms)) if self.is_kept else None
        if gap is not None:
            text = missing_runs_text(gap)
            self.limits.note_gap(f"{text[0].upper()}{text[1:]} from the history.")

    def runs(
        self,
        wanted: TaskFilter,
        most: int,
        *,
        tracebacks: bool = False,
        seconds: float | None = None,
    ) -> FoundRuns:
        """Return up to `most` runs that match a filter, newest first, within `seconds`."""
        if not self.is_kept:
            return FoundRuns([], False)
        found: list[Trace] = []
        ends = self.limits.search_deadline(seconds)
        after: tuple[int, ...] | None = ()
        while after is not None and len(found) < most:
            limit = min(STEP_ROWS, most - len(found))
            step = self._client.tasks._search_page(wanted, after, limit, tracebacks)
            found += map(trace_of_row, step.rows)
            after = step.next
            if after is not None and len(found) < most and time.monotonic() >= ends:
                self.limits.note_gap("The search timed out before covering the whole history.")
                break
        return FoundRuns(found, after is None)

    def gone_workers(self) -> list[GoneWorker]:
        """Return the workers that disconnected in the last day."""
        return self._client.tasks.gone_workers()

    def chord_sizes(self, traces: Iterable[Trace]) -> dict[str, int]:
        """Return by group ID the sizes that RaftMQ's backend has for the first few chords."""
        ids = dict.fromkeys(f.header_id for each in traces for f in each.followers)
        return {
            id: progress.size
            for id in islice(filter(None, ids), DETAILS_MAX)
            if is_valid_result_key(CHORD_KEY + id)
            and (progress := self._client.results.chord_progress(CHORD_KEY + id))
            and progress.size
        }

    def results(self, task_ids: Sequence[str]) -> list[Trace]:
        """Return traces for the tasks that have a final result in RaftMQ's result backend.

        Only the first `RESULTS_MAX` IDs are looked up, and only until the time limit.
        """
        found: list[Trace] = []
        ends = self.limits.search_deadline()
        valid = (id for id in task_ids[:RESULTS_MAX] if is_valid_result_key(RESULT_KEY + id))
        for ids in chunked(valid, RESULTS_PER_REQUEST):
            values = self._client.results.get_many(RESULT_KEY + id for id in ids)
            found += filter(None, map(trace_of_result, map(sanitize_name, ids), values))
            if time.monotonic() >= ends:
                break
        return found


class Failure(NamedTuple):
    """The message of a failed run, from the history or from the queue that keeps it."""

    retry_id: str
    is_kept: bool
    embed: Any  #: see `Trace.links`
    links: Links


def read_failure(client: Client, line: TaskLine) -> Failure | None:
    """Return a failed run, or the last one if `line` is not a run, or None if there is none."""
    at_ms = line.ended_ms or 0
    wanted = TaskFilter(
        task_id=line.task_id, states=RETRIABLE, since_ms=at_ms, until_ms=at_ms and at_ms + 1
    )
    run, copy = next(client.tasks.kept(wanted), (None, None))
    content, new_id = decode_kept_message(copy), run and retry_id(run)
    for task in () if content else find_kept(client, [line.task_id]).values():
        new_id = new_id or own_retry_id(task.place, task.full_id)
        with suppress(PreconditionFailed):  # from a node of an earlier release
            content = next((each for _, each in read_previews(client, [task.place])), None)
    if not new_id:
        return None
    if content is None:
        return Failure(new_id, False, None, UNKNOWN_LINKS)
    body = json_of(content.body, tuple[Any, Any, Any])
    links = read_links(content.headers, content.body, content.properties)
    return Failure(new_id, True, body and body[2], links)


def read_graph(
    client: Client,
    traces: Sequence[Trace],
    sizes: Mapping[str, int],
    *,
    is_changing: bool = False,
    canceled: CanceledTimes | None = None,
) -> Graph:
    """Return the graph of these traces, with the outcomes that only the result store has."""
    graph = Graph(traces, sizes, is_changing=is_changing)
    unsuccessful = [node for node in graph.nodes if node.state in (*STOPPING, Status.IGNORED)]
    if completed := completed_ids(client, latest_ended(unsuccessful), traces):
        graph.close()
        graph = Graph(traces, sizes, is_changing=is_changing, completed=completed)
    graph.cancel((canceled or read_canceled(client)).among(node.id for node in graph.nodes))
    return graph


def latest_ended(steps: Iterable[Node]) -> list[Node]:
    """Return the `DETAILS_MAX` steps that have ended last."""
    ended = {node: node.line.ended_ms for node in steps if node.line and node.line.ended_ms}
    return sorted(ended, key=ended.__getitem__)[-DETAILS_MAX:]


def completed_ids(client: Client, steps: Iterable[Node], seen: Iterable[Trace]) -> set[str]:
    """Return the IDs of these steps that have succeeded without a run in `seen`.

    Either the application has stored a success, or a forced retry has finished. Only a note has the
    random ID of such a retry.
    """
    ended = {node.line.task_id: (retry_id(node.line), node) for node in steps if node.line}
    found: set[str] = set()
    forced: dict[str, str] = {}
    for some in chunked(ended, COMPLETIONS_PER_REQUEST):
        notes = [SENT_KEY + ended[id][0] for id in some]
        keys = [*notes, *filter(is_valid_result_key, (RESULT_KEY + id for id in some))]
        values = dict(zip(keys, client.results.get_many(keys), strict=True))
        for id in some:
            new_id, node = ended[id]
            if _has_stored_success(node, id, values.get(RESULT_KEY + id)):
                found.add(id)
            if (note := decode_or_none(values[SENT_KEY + new_id], Note)) and note.task_id != new_id:
                forced[note.task_id] = id
    unseen = forced.keys() - {each.line.task_id for each in seen} if forced else set()
    queued = client.find_tasks(unseen) if unseen else {}
    return found | {forced[id] for id in unseen if not queued[id]}


def _has_stored_success(step: Node, id: str, data: bytes | None) -> bool:
    # Nearly all of these results are failures, whose tracebacks are slow to decode and redact.
    result = trace_of_result(id, data) if data and b"SUCCESS" in data else None
    if result is None or result.line.state != Status.SUCCEEDED:
        return False
    own = [each for each in step.traces if each.line.task_id == id]
    return current_line(own, [result]).state == Status.SUCCEEDED


def is_valid_result_key(key: str) -> bool:
    """Return whether a key is short enough for the result store."""
    return len(key.encode()) <= KEY_BYTES_MAX
