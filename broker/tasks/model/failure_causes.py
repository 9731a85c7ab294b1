"""Derives failure causes, which are error messages with their numbers and IDs masked."""

import re
from collections.abc import Collection
from typing import Final

from broker.wire.task_ends import STATE_NAMES, TaskEnd
from broker.wire.tasks import EndedTask, FailureCause

CAUSE_MAX: Final = 160
"""Number of characters of an error message that contribute to its cause."""

_VARYING: Final = re.compile(
    r"(?P<status>\b(?:[Ss]tatus(?: code)?|HTTP(?: Error)?|Errno|[Ss]ignal|[Ee]xitcode):? \d{1,3}\b"
    r"|^[45]\d\d(?= [A-Z]))"
    r"|\b[0-9a-fA-F]{8}(?:-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}\b"
    r"|\b(?:0x[0-9a-fA-F]+|(?=[a-fA-F]*\d)[0-9a-fA-F]{8,})\b"
    r"|[\w.+-]{1,64}@[\w-]+\.[\w.-]+"
    r"|\d+(?:\.\d+)*"
)
"""Matches UUIDs, hex IDs, email addresses and numbers. Status and error codes are preserved."""

_CODE: Final = re.compile(r"\b[1-5]\d\d\b", re.ASCII)
_BEFORE_STATUS: Final = re.compile(
    r"(?:status(?:[ _]?code)?|(?:http|response|error)[ _]?code|http[ _]?error|\bhttp(?:/[\d.]+)?"
    r"|responded(?: with)?|error occurred)[ :=('\"\[]{1,4}$"
    r"|(?:client|server) error '$|response (?:'|\[)$|(?:Api|Transport)Error\($",
    re.IGNORECASE,
)
_AFTER_STATUS: Final = re.compile(
    r", message=| error responses| status code|\)\nReason: "
    r"|[:,]? \(?(?:Client Error|Server Error|Moved |Bad (?:Request|Gateway)|Unauthorized"
    r"|Payment Required|Forbidden|Not (?:Found|Acceptable|Implemented)|Method Not|Request Time"
    r"|Conflict|Gone|Unprocessable|Too Many Requests|Internal Server|Service (?:Unav|Temp)"
    r"|Gateway Time)"
)
_RETURNED: Final = re.compile(r"(?<=returned )[45]\d\d(?:$|[.,:;](?!\d)| \(| for )", re.MULTILINE)
"""The contexts in which a number is an HTTP status code, besides those in `_VARYING`.

They are separate because stored fingerprints and saved filters depend on `_VARYING` alone.
"""
_CONTEXT_MAX: Final = 24

_MIXED_TOKEN: Final = re.compile(r"(?<![A-Za-z#])(?=[A-Za-z#]{6})[A-Za-z#][a-z]*[A-Z#][A-Za-z#]*")
"""Matches a possible random ID: six or more letters and `#` signs, with a later capital or `#`."""
_PIECE: Final = re.compile(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])|#")
_PREFIX: Final = re.compile(r"(?<=[a-z]_)")
_VOWELS: Final = frozenset("aeiouyAEIOUY")


def cause_of(end: TaskEnd) -> str:
    """Return a run's failure cause, such as `LookupError: there is no order #`."""
    return cause_from(end.error or STATE_NAMES[end.state], end.message)


def plain_cause_of(end: TaskEnd) -> str:
    """Return a failure cause as earlier releases had it: with random IDs, and fewer statuses."""
    return _plain_cause(end.error or STATE_NAMES[end.state], end.message)


def cause_from(kind: str, message: str) -> str:
    """Return the failure cause for a message. `kind` is the exception class, or else the state."""
    return mask_random_ids(_plain_cause(kind, message, _status_positions(message)))


def without_statuses(cause: str) -> str:
    """Mask the HTTP status codes that earlier releases masked in a cause."""
    kind, _, text = cause.partition(": ")
    return _plain_cause(kind, text) if _CODE.search(text) else cause


def hides_status(failure: FailureCause) -> bool:
    """Return whether an earlier release has stored this cause with its HTTP status code masked."""
    if failure.folded or not _status_positions(failure.message):
        return False
    return cause_from(failure.cause.partition(": ")[0], failure.message) != failure.cause


def status_in(message: str) -> str:
    """Return the first status or error code of a message, such as `status 503`, or ""."""
    if positions := _status_positions(message):
        return f"status {message[positions[0] : positions[0] + 3]}"
    matches = _VARYING.finditer(message, 0, CAUSE_MAX)
    code = next((each["status"] for each in matches if each["status"]), "")
    return f"status {code}" if code.isdecimal() else code


def _status_positions(message: str) -> list[int]:
    return [
        at
        for at, end in (code.span() for code in _CODE.finditer(message, 0, CAUSE_MAX + 1))
        if _AFTER_STATUS.match(message, end)
        or _RETURNED.match(message, at)
        or _BEFORE_STATUS.search(message, max(0, at - _CONTEXT_MAX), at)
    ]


def _plain_cause(kind: str, message: str, statuses: Collection[int] = ()) -> str:
    def masked(found: re.Match[str]) -> str:
        is_status = found["status"] or (found.start() in statuses and len(found[0]) == 3)
        return found[0] if is_status else "#"

    line = message[:CAUSE_MAX].partition("\n")[0]
    text = _VARYING.sub(masked, line).strip()
    return f"{kind}: {text}" if text else kind


def mask_random_ids(cause: str) -> str:
    """Mask random IDs, as in `req_hKKb3Kks`. Numbers in `cause` must already be masked.

    This is a separate pass so that it also works on causes in blocks from earlier releases.
    """
    kind, separator, text = cause.partition(": ")
    return kind + separator + _MIXED_TOKEN.sub(_masked, text)


def _masked(match: re.Match[str]) -> str:
    """Return `#` if the matched token looks like a random ID, and otherwise the token itself.

    When a random ID is split at changes of case, its pieces are short and few of them look like
    words. This distinguishes it from identifiers such as `HTTPSConnectionPool`.
    """
    token = match[0]
    pieces = _PIECE.findall(token)
    nonwords = sum(piece != "#" and _is_nonword(piece) for piece in pieces)
    numbers = pieces.count("#")
    has_prefix = _PREFIX.match(match.string, match.start()) and not token.islower()
    is_one_case = token.islower() or token.isupper()
    is_random = (
        (has_prefix and len(token) >= 7 and nonwords >= 1)
        or (is_one_case and len(token) >= 12 and numbers >= 2)
        or (len(pieces) >= 4 and len(token) < 3.5 * len(pieces) and (nonwords >= 2 or numbers >= 3))
    )
    return "#" if is_random else token


def _is_nonword(piece: str) -> bool:
    return len(piece) == 1 or _VOWELS.isdisjoint(piece)


def failure_of(row: EndedTask) -> FailureCause:
    """Return a `FailureCause` for a single run, to be merged with others of the same cause."""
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
