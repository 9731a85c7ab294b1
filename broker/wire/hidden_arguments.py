"""Reduces the arguments of a run that did not fail to identifiers, before its record is logged.

No list of secret names is complete, so only values that are known to be harmless stay visible:
UUIDs, integers of up to nine digits, and the names of keyword arguments. A value counts only as a
whole, because a part of a string may be a part of a link or of a card number.
"""

from __future__ import annotations

import re
from typing import Final

from msgspec.structs import replace

from broker.wire.hashed_text import TextHasher
from broker.wire.redaction import MASK
from broker.wire.search_words import words_of
from broker.wire.secret_arguments import MASKED, NOT_KEPT
from broker.wire.task_ends import (
    ARGUMENTS_MAX,
    MESSAGE_MAX,
    REPLACED_TEXT,
    REQUEUE_ERRORS,
    RETRIABLE,
    EndState,
    TaskEnd,
    truncate_text,
)

REPEATED_WORD_BYTES_MIN: Final = 4
"""Length from which a hidden word is also masked in the message of a retry."""

_UUID: Final = r"[0-9a-fA-F]{8}(?:-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}"
_IDENTIFIER: Final = rf"(?:-?[0-9]{{1,9}}|'{_UUID}'|UUID\('{_UUID}'\)|'\*\*\*')"
_ONLY_IDENTIFIERS: Final = re.compile(rf"(?:[(\[](?:{_IDENTIFIER}(?:, ?|(?=[)\]])))*+[)\]])?")
_VISIBLE: Final = re.compile(rf"{_IDENTIFIER}|\.\.\.")
_KEYWORD: Final = re.compile(r"'[^\W\d]\w{0,63}'")
_STRING: Final = r"""'(?:[^'\\]++|\\'?+)*+'|"(?:[^"\\]++|\\"?+)*+\""""
"""Celery does not escape backslashes, so a string that ends with one seems to continue."""
_PIECES: Final = re.compile(
    rf"""([][(){{}},: ]+)|((?:{_STRING}|UUID\('{_UUID}'\)|[-+.\w]++)(?=[]),:}}]|\Z))"""
)
"""Matches punctuation, or a value that has no parts."""
_NESTING: Final = re.compile(rf"""(?:{_STRING})(?![\w'"])|[][(){{}}<>,'"]""")
_CHUNK: Final = re.compile(r"\S+")


def identifiers_only(arguments: str, parent_id: str = "") -> str:
    """Mask every value but the identifiers in the `repr` of a call's args and kwargs.

    The `repr` may be truncated or custom. If the end of a value is uncertain, the rest is masked.
    `parent_id` counts as an identifier in any form, because an errback is recognized by it.
    """
    if _ONLY_IDENTIFIERS.fullmatch(arguments) or arguments == NOT_KEPT:
        return arguments
    if not arguments.startswith(("(", "[", "{")):
        return MASKED
    parts: list[str] = []
    at, depth, parent = 0, 0, f"'{parent_id}'" if parent_id else None
    while at < len(arguments):
        found = _PIECES.match(arguments, at)
        if found is None:
            parts.append(MASKED)
            at = _end_of_object(arguments, at)
            continue
        piece, at = found[0], found.end()
        if found.lastindex == 1:
            depth += sum(map(piece.count, "([{")) - sum(map(piece.count, ")]}"))
        elif depth == 1 and arguments.startswith(":", at) and _KEYWORD.fullmatch(piece):
            pass
        elif not (piece == parent or _VISIBLE.fullmatch(piece)):
            piece = MASKED
        parts.append(piece)
    return "".join(parts)


def _end_of_object(text: str, start: int) -> int:
    """Return the index after a value such as `date(1980, 1, 2)`, or the length if uncertain."""
    depth = 0
    for found in _NESTING.finditer(text, start):
        token = found[0]
        if token in ("'", '"'):
            break
        if token in ("(", "[", "{", "<"):
            depth += 1
        elif token in (")", "]", "}", ">") and depth:
            depth -= 1
        elif token in (")", "]", "}", ",") and not depth:
            return found.start()
    return len(text)


def may_hide(end: TaskEnd) -> bool:
    """Return whether a run may have anything to hide. This is fast for most that do not."""
    return not (end.state in RETRIABLE or _ONLY_IDENTIFIERS.fullmatch(end.arguments))


def hide_arguments(end: TaskEnd, shown_chars: int, hasher: TextHasher) -> TaskEnd:
    """Return a run that did not fail as the history stores it.

    Args:
        shown_chars: See `RunReport`.
    """
    cut = max(0, len(end.arguments) - shown_chars)
    private, label = end.arguments[:cut], end.arguments[cut:]
    shown = identifiers_only(private, end.parent_id)
    if shown == private:
        return end
    message = end.message
    if _has_own_message(end):
        message = _without_words(message, set(words_of(private)).difference(words_of(shown)))
    text = end.arguments if message == end.message else f"{end.arguments} {end.message}"
    arguments = truncate_text(shown, max(1, ARGUMENTS_MAX - len(label))) + label
    return replace(end, arguments=arguments, message=message, kept=hasher.encode(text))


def _has_own_message(end: TaskEnd) -> bool:
    """Return whether a run's message comes from the task, which may have repeated an argument."""
    if end.state is EndState.RETRY:
        return end.error not in REQUEUE_ERRORS.values()
    return end.state is EndState.IGNORED and end.message != REPLACED_TEXT


def _without_words(message: str, hidden: set[bytes]) -> str:
    """Mask each part between spaces that has a hidden word, so that a link goes as a whole."""
    words = {word for word in hidden if len(word) >= REPEATED_WORD_BYTES_MIN}
    masked = _CHUNK.sub(lambda f: f[0] if words.isdisjoint(words_of(f[0])) else MASK, message)
    return truncate_text(masked, MESSAGE_MAX)
