"""Tells apart the workflows that an application has sent with the same ID for their last step.

Within one workflow, each step shares some other ID with an earlier one, or is its child. When in
doubt, as for workflows that ran at the same time, all of their tasks count as steps.
"""

from broker.tasks.model.status import Status
from broker.tasks.workflow.traces import Trace, age_key
from broker.tasks.workflow.views import GROUP, IN_PROGRESS


def without_earlier_uses(id: str, traces: list[Trace]) -> list[Trace]:
    """Omit the traces of the workflows that had ended when the latest one was sent."""
    ordered = sorted(traces, key=lambda each: (_is_last(each), age_key(each)))
    if not (start := _latest_start(id, ordered)):
        return traces
    earlier, later = ordered[:start], ordered[start:]
    ended_ms = max(each.line.ended_ms or 0 for each in earlier)
    ids = set[str]().union(*(each.ids for each in earlier)) - {id}
    if later[0].line.task_id in ids:  # the other steps have their old IDs too
        ids.clear()
    overlaps = any(_names(t, ids) or (t.line.ended_ms or ended_ms) < ended_ms for t in later)
    is_replacement = any(not t.line.ended_ms and t.line.parent_id == id for t in earlier)
    return traces if overlaps or is_replacement else later


def _latest_start(id: str, ordered: list[Trace]) -> int:
    """Return the index of the last trace that starts a workflow."""
    start, is_used, known = 0, False, set[str]()
    parents: set[str] = set()
    succeeded_ms: dict[str, int] = {}
    for at, trace in enumerate(ordered):
        line = trace.line
        if any(each.task_id == id and each.task != GROUP for each in trace.followers):
            is_linked = line.parent_id in known or line.task_id in parents
            is_new = not is_linked and known.isdisjoint(trace.ids - {id})
            is_repeat = (line.sent_ms or 0) > succeeded_ms.get(line.task_id, 1 << 62)
            if (is_used and is_new) or (is_repeat and _starts_chain(trace)):
                start = at
            is_used = True
        if _is_last(trace):
            break
        known |= trace.ids
        parents.add(line.parent_id)
        if line.state == Status.SUCCEEDED and line.ended_ms:
            succeeded_ms[line.task_id] = line.ended_ms
            is_used |= line.task_id == id and not line.parent_id
    return start


def _is_last(trace: Trace) -> bool:
    """A message's publish time is too coarse to compare with that of a run."""
    line = trace.line
    return not line.ended_ms and (line.state in IN_PROGRESS or not line.sent_ms)


def _names(trace: Trace, ids: set[str]) -> bool:
    return trace.line.parent_id in ids or not ids.isdisjoint(trace.ids)


def _starts_chain(trace: Trace) -> bool:
    line, is_member = trace.line, any(each.group_index >= 0 for each in trace.followers)
    return not (line.parent_id or line.retries or line.group_id or is_member)
