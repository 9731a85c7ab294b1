"""Converts between expected errors and failures.

A worker of 0.5.0 reports an expected error as a failure with a trailing flag. The node that
receives it writes the real state to the log.
"""

from msgspec.structs import replace

from broker.wire.task_ends import EndState, TaskEnd, decode_report


def as_failure(end: TaskEnd) -> TaskEnd:
    """Return the run with an expected error turned into a failure."""
    return replace(end, state=EndState.FAILURE) if end.state is EndState.EXPECTED else end


def reports_expected(data: bytes, end: TaskEnd) -> bool:
    """Return whether `data`, which decodes to `end`, reports an expected error."""
    if end.state is not EndState.FAILURE:
        return end.state is EndState.EXPECTED
    return (report := decode_report(data)) is not None and report.is_expected
