"""The cause of a failure: what stays of its error if numbers and ids are left out."""

from __future__ import annotations

import re
from typing import Final

from broker.wire.task_ends import STATE_NAMES, TaskEnd
from broker.wire.tasks import EndedTask, FailureCause

CAUSE_MAX: Final = 160
"""Characters of a message that count."""

_VARYING: Final = re.compile(
    r"(?P<status>\b(?:[Ss]tatus(?: code)?|HTTP(?: Error)?|Errno|[Ss]ignal|[Ee]xitcode):? \d{1,3}\b"
    r"|^[45]\d\d(?= [A-Z]))"
    r"|\b[0-9a-fA-F]{8}(?:-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}\b"
    r"|\b(?:0x[0-9a-fA-F]+|(?=[a-fA-F]*\d)[0-9a-fA-F]{8,})\b"
    r"|[\w.+-]{1,64}@[\w-]+\.[\w.-]+"
    r"|\d+(?:\.\d+)*"
)
"""UUIDs, hexadecimal ids, mail addresses and numbers. A status or an error code is kept."""


def cause_of(end: TaskEnd) -> str:
    """Return the cause, as in `LookupError: there is no order #`."""
    line = end.message[:CAUSE_MAX].partition("\n")[0]
    text = _VARYING.sub(lambda found: found["status"] or "#", line).strip()
    kind = end.error or STATE_NAMES[end.state]
    return f"{kind}: {text}" if text else kind


def failure_of(row: EndedTask) -> FailureCause:
    """Return one failure, to which others with its cause can be added."""
    end = row.end
    return FailureCause(
        task=end.task,
        cause=cause_of(end),
        error=end.error,
        message=end.message,
        count=1,
        first_ms=row.ended_ms,
        last_ms=row.ended_ms,
        example_id=end.task_id,
    )
