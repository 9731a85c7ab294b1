"""Describes the information that an answer about tasks may lack."""

from broker.text.formatting import count_text, timestamp_text
from broker.wire.status import QueueStatus
from broker.wire.tasks import HistoryGap


def missing_runs_text(gap: HistoryGap) -> str:
    kinds = {"failures": gap.failures_before_ms, "successes and other runs": gap.runs_before_ms}
    if gap.failures_before_ms == gap.runs_before_ms:
        kinds = {"runs": gap.runs_before_ms}
    missing = (f"{kind} before {timestamp_text(ms)}" for kind, ms in kinds.items() if ms)
    return f"{', and '.join(missing)} may have been deleted"


def partial_text(queues: list[QueueStatus]) -> str:
    """Return a warning if the leader of any of the queues did not report, or ""."""
    if not (count := sum(each.is_partial for each in queues)):
        return ""
    return (
        f"The counts of {count_text(count, 'queue')} may be outdated or missing, "
        "because a leader did not report. Run `raftmq doctor` to check the nodes."
    )
