"""Describes a workflow in the same way at each of its stages, and after it has failed.

Every step names the workflow's last task, so that provides the ID and the name. The tenant and the
identifiers come from the first steps, because later ones receive results as their arguments.
"""

import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from broker.tasks.model.hidden_arguments import identifiers_only
from broker.tasks.workflow.history import HistoryReader
from broker.tasks.workflow.steps import Layout
from broker.tasks.workflow.traces import Trace, age_key
from broker.tasks.workflow.views import GROUP
from broker.wire.tasks import TaskFilter

SAMPLE_MAX: Final = 100
"""Maximum number of runs, and of messages, from which a workflow is described."""
IDENTIFIERS_MAX: Final = 4
_TOKEN: Final = re.compile(
    r"(?:'(?P<name>[^']*)': )?"
    r"(?:(?P<number>-?\d+)|'(?P<uuid>[0-9a-fA-F-]{36})'|'[^']*')"
    r"|(?P<opening>[(\[{])|(?P<closing>[)\]}])"
)


class Identity(NamedTuple):
    """What does not change while a workflow runs."""

    id: str  #: the ID that `delay()` has returned
    name: str
    key: str = ""
    identifiers: tuple[str, ...] = ()
    started_ms: int | None = None
    is_single: bool = False  #: no other task leads to this one or follows it


def identify(past: HistoryReader, known: Sequence[Trace]) -> Identity:
    """Describe the workflow of some runs or messages, of which there must be at least one."""
    # A truncated message names no followers.
    some = max(known, key=lambda each: len(each.followers))
    id, traces = some.workflow_id, list(known)
    if not past.limits.is_exhausted():
        traces += past.runs(TaskFilter(leads_to=id), SAMPLE_MAX).traces
        if all(each.line.parent_id for each in traces):
            roots = past.runs(TaskFilter(task_id=some.line.root_id), 1).traces
            traces += (each for each in roots if each.workflow_id == id)
    traces.sort(key=age_key)
    ids = {each.line.task_id for each in traces}
    first = [each for each in traces if not each.line.parent_id and each.line.sent_ms]
    first = first or [each for each in traces if each.line.parent_id not in ids] or traces
    return Identity(
        id=id,
        name=_name_of([each for each in traces if each.workflow_id == id]) or some.line.task,
        key=next(filter(None, (each.key for each in (*first, *traces))), ""),
        identifiers=_shared_identifiers(first),
        started_ms=min(filter(None, (each.line.sent_ms for each in traces)), default=None),
        is_single=ids == {id},
    )


def _name_of(traces: list[Trace]) -> str:
    """Return the most frequent last task. A replacement does not rename the task it replaces."""
    names: dict[str, str] = {}
    for trace in traces:
        last = trace.followers[-1] if trace.followers else trace.line
        stages = Layout(trace.links).stages if last.task == GROUP else ()
        for each in stages[-1].tasks if stages else (last,):
            names.setdefault(each.task_id, each.task)
    counts = Counter(name for name in names.values() if name not in ("", GROUP))
    return min(counts, key=lambda name: (-counts[name], name), default="")


def _shared_identifiers(steps: Iterable[Trace]) -> tuple[str, ...]:
    """The parts of a group may each have a page number, but they share the document's ID."""
    first, *others = (list(identifiers_in(each.line.arguments)) for each in steps)
    shared = (text for text in first if all(text in own for own in others))
    return tuple(dict.fromkeys(shared))[:IDENTIFIERS_MAX]


def identifiers_in(arguments: str) -> Iterator[str]:
    """Yield the arguments that the history would not hide, such as `7` or `order_id=7`."""
    depth = 0
    shown = re.sub(r"UUID\(('[^']*')\)", r"\1", identifiers_only(arguments))
    for token in _TOKEN.finditer(shown):
        depth += bool(token["opening"]) - bool(token["closing"])
        if depth == 1 and (value := token["number"] or token["uuid"]):
            yield f"{token['name']}={value}" if token["name"] else value
