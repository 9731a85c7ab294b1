"""Reduces the arguments of a run that did not fail to identifiers, before its record is logged.

No list of secret names is complete, so only values that are known to be harmless stay visible:
UUIDs, integers of up to nine digits, and the names of keyword arguments. A value counts only as a
whole, because a part of a string may be a part of a link or of a card number.
"""

import re
from functools import partial
from typing import Final

from msgspec.structs import replace

from broker.tasks.model.failure_causes import status_in
from broker.tasks.model.search_words import ADDRESS, words_of
from broker.text.hashed_text import HashedText, TextHasher, decode_hashed_text
from broker.text.redaction import MASK
from broker.text.secret_arguments import MASKED, NOT_KEPT
from broker.wire.task_ends import (
    ARGUMENTS_MAX,
    MESSAGE_MAX,
    REPLACED_TEXT,
    REQUEUE_ERRORS,
    RETRIABLE,
    EndState,
    TaskEnd,
    encode_end,
    truncate_text,
)

REPEATED_WORD_BYTES_MIN: Final = 4
"""Length from which a hidden word is also masked in the reason for an `Ignore` or a `Reject`."""

_UUID: Final = r"[0-9a-fA-F]{8}(?:-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}"
_IDENTIFIER: Final = rf"(?:-?[0-9]{{1,9}}|'{_UUID}'|UUID\('{_UUID}'\)|{re.escape(MASKED)}|\.\.\.)"
_KEY: Final = r"'[^\W\d]\w{0,63}+'(?=:)"
_ONLY_IDENTIFIERS: Final = re.compile(
    rf"(?:[(\[](?:{_IDENTIFIER}(?:, ?|(?=[)\]])))*+[)\]] ?)?"
    rf"(?:{{(?:{_KEY}: {_IDENTIFIER}(?:, |(?=}})))*+}})?"
)
_ESCAPE: Final = r"""\\(?!['"][]),:}])['"]?+"""
"""Celery does not escape backslashes, so a quote before punctuation may be the end of a string."""
_STRING: Final = rf"""(?:'(?:[^'\\]++|{_ESCAPE})*+'|"(?:[^"\\]++|{_ESCAPE})*+")(?![\w'"])"""


def _brackets(depth: int) -> str:
    """Return a pattern for balanced brackets, such as those of `date(1980, 1, 2)`."""
    inner = f"|{_brackets(depth - 1)}" if depth > 1 else ""
    return rf"""[(\[{{<](?:[^][(){{}}<>'"]++|{_STRING}{inner})*+[])}}>]"""


_END: Final = r"(?=[]),:}])"
_VISIBLE_RUNS: Final = re.compile(
    rf"((?:[][(){{}},: ]++|{_IDENTIFIER}{_END}|{_KEY})*+)"
    rf"(?:(?:[-+.\w]++|{_STRING}|{_brackets(4)})++{_END}|.+(?=.)|\Z)",
    re.DOTALL,
)
"""Captures the visible text before each hidden value. The text must end with punctuation."""
_BRACES: Final = re.compile(r"([{}])")
_KEYS: Final = re.compile(_KEY)
_BARE_RETRY: Final = re.compile(r"Retry (?:in [\d.]+s|at \d{4}-\d\d-\d\d [\d:.+-]+)")
"""Celery's message for a `retry()` without an exception."""
_CHUNK: Final = re.compile(r"\S+")
_LINK_PATH: Final = re.compile(r"""(https?://[^\s/?#'"]*+)[/?#][^\s'"]+""", re.IGNORECASE)


def identifiers_only(arguments: str) -> str:
    """Mask every value but the identifiers in the `repr` of a call's args and kwargs.

    The `repr` may be truncated or custom. If the end of a value is uncertain, the rest is masked.
    """
    if not arguments.startswith(("(", "[", "{")):
        return arguments and MASKED
    if arguments == NOT_KEPT:
        return arguments
    shown = MASKED.join(_VISIBLE_RUNS.findall(f"{arguments},")[:-1])[:-1]
    return _without_nested_keys(shown) if "':" in shown else shown


def _without_nested_keys(shown: str) -> str:
    """Mask the keys of every dictionary but the kwargs, because they may be data."""
    parts = _BRACES.split(shown)
    parts[0] = _KEYS.sub(MASKED, parts[0])
    in_kwargs: list[bool] = []
    for at in range(1, len(parts), 2):
        if parts[at] == "{":
            in_kwargs.append(parts[at - 1].endswith((") ", "] ")) or (at == 1 and not parts[0]))
        else:
            del in_kwargs[-1:]
        if in_kwargs != [True]:
            parts[at + 1] = _KEYS.sub(MASKED, parts[at + 1])
    return "".join(parts)


def may_hide(end: TaskEnd) -> bool:
    """Return whether a run may have anything to hide. This is fast for most that do not."""
    if end.state in RETRIABLE:
        return False
    if end.message and _has_exception_message(end):
        return True
    return (
        "://" in end.message or "@" in end.message or not _ONLY_IDENTIFIERS.fullmatch(end.arguments)
    )


def is_truncated(arguments: str) -> bool:
    """Return whether Celery or the run record may have left a part of the arguments out."""
    if "..." in arguments and arguments != "...":
        # Celery never omits all of `args` or `kwargs`, so these come from a sender that hides them.
        return "…" in arguments or "..." in arguments.removeprefix("(...)").removesuffix("{...}")
    return "…" in arguments


def may_lack_arguments(end: TaskEnd) -> bool:
    """Return whether a stored run lacks a part of its arguments, even as hashes."""
    if isinstance(end.kept, bytes):
        return decode_hashed_text(end.kept).is_partial
    return end.kept is None and is_truncated(end.arguments)


def hide_arguments(
    end: TaskEnd, shown_chars: int, hasher: TextHasher, whole: HashedText | None = None
) -> TaskEnd:
    """Return a run that did not fail as the history stores it.

    Args:
        shown_chars: See `RunReport`.
        whole: See `HashedText.whole`.
    """
    is_partial = is_truncated(end.arguments) if whole is None else whole.is_partial
    encode = partial(
        hasher.encode, is_partial=is_partial, whole=b"" if whole is None else encode_end(whole)
    )
    cut = max(0, len(end.arguments) - shown_chars)
    private, label = end.arguments[:cut], end.arguments[cut:]
    shown = identifiers_only(private)
    if end.group_id and private.startswith(parent := f"'{end.parent_id}'", 1):
        # An errback is recognized by this ID, which need not be a UUID.
        shown = shown.replace(MASKED, parent, 1) if shown.startswith(MASKED, 1) else shown
    message = end.message
    if message and _has_own_message(end) and (private or not label):  # unless `keep_arguments=True`
        if _has_exception_message(end):
            message = f"{status_in(message)} {MASK}".lstrip()
        else:
            message = _without_words(message, set(words_of(private)).difference(words_of(shown)))
    if shown == private and message == end.message:
        return end if whole is None else replace(end, kept=encode(""))
    text = end.arguments if message == end.message else f"{end.arguments} {end.message}"
    arguments = truncate_text(shown, max(1, ARGUMENTS_MAX - len(label))) + label
    return replace(end, arguments=arguments, message=message, kept=encode(text))


def _has_own_message(end: TaskEnd) -> bool:
    """Return whether a run's message comes from the task, which may have repeated an argument."""
    if end.state is EndState.RETRY:
        return end.error not in REQUEUE_ERRORS.values()
    return end.state is EndState.IGNORED and end.message != REPLACED_TEXT


def _has_exception_message(end: TaskEnd) -> bool:
    """Return whether a retry has the text of an exception, which may quote any of the task's data.

    A reason for `Reject` is written for operators, and so is a note without an exception.
    """
    return (
        end.state is EndState.RETRY
        and end.error not in ("", "Reject", *REQUEUE_ERRORS.values())
        and not _BARE_RETRY.fullmatch(end.message)
    )


def _without_words(message: str, hidden: set[bytes]) -> str:
    """Mask each part between spaces that has a hidden word, so that a link goes as a whole.

    Email addresses and the paths of links are masked too, because the task may have looked them up.
    """
    words = {word for word in hidden if len(word) >= REPEATED_WORD_BYTES_MIN}
    masked = _CHUNK.sub(lambda f: f[0] if words.isdisjoint(words_of(f[0])) else MASK, message)
    masked = ADDRESS.sub(MASK, _LINK_PATH.sub(rf"\1/{MASK}", masked))
    return truncate_text(masked, MESSAGE_MAX)
