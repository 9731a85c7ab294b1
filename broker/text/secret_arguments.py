"""Recognizes secret arguments by name, and masks them in Celery's `argsrepr` and `kwargsrepr`.

These strings are edited and never rebuilt from the arguments, so whatever the sender hid stays
hidden. They cannot always be parsed, because Celery truncates them and does not escape backslashes.
If the end of a secret is uncertain, the rest of the string is masked with it.
"""

import re
from collections.abc import Container, Iterable, Iterator
from functools import lru_cache
from typing import Final

from broker.text.redaction import MASK, redact

SECRET_NAMES: Final = (
    *("password", "passwords", "passwd", "pwd", "passphrase", "secret", "secrets", "token"),
    *("api_key", "access_key", "private_key", "authorization", "credential", "credentials"),
    "cookie",
)
"""The default of the `secret_names` transport option."""
NOT_KEPT: Final = "(not kept)"
"""The `argsrepr` of a task with `keep_arguments=False`, and the `arguments` of its runs.

It is stored in the history, where it identifies such runs, so it must not change.
"""
MASKED: Final = f"'{MASK}'"
NAME_CHARS_MAX: Final = 100
"""Length above which a dictionary key is treated as data rather than as a name."""

_WORD: Final = re.compile(r"[A-Z]+(?![a-z])|[A-Z]?[^\W\dA-Z_]+|\d+")
_NAME: Final = re.compile(
    rf"""['"]([^'"=(,]{{1,{NAME_CHARS_MAX}}})['"]: ?|(?<=[( ])(\w{{1,{NAME_CHARS_MAX}}})="""
)
"""Matches a dictionary key, or a field in the `repr` of an object, up to the start of the value."""
_TOKEN: Final = re.compile(r"""'(?:\\'|[^'])*'|"(?:\\"|[^"])*"|[][(){},'"]""")
_UNCERTAIN_END: Final = re.compile(r"""\\['"](?:[])},]|$)""")
"""Matches an escaped quote that may instead be the end of a string that ends with a backslash."""


def words_of(name: str) -> list[str]:
    """Split a name into lowercase words at punctuation, digits and changes of case."""
    return [word.lower() for word in _WORD.findall(name)]


class SecretNames:
    """A list of names. An argument is secret if its name contains one of them as whole words."""

    def __init__(self, names: Iterable[str]) -> None:
        self._names = frozenset("".join(words_of(name)) for name in names)
        self._stems = [
            name
            for name in self._names
            if not any(other != name and other in name for other in self._names)
        ]
        self._matches = lru_cache(maxsize=4096)(self._has_secret_words)

    def matches(self, name: object) -> bool:
        """Return whether a parameter name or dictionary key denotes a secret."""
        if isinstance(name, bytes):
            name = name[: NAME_CHARS_MAX + 1].decode(errors="replace")
        return isinstance(name, str) and len(name) <= NAME_CHARS_MAX and self._matches(name)

    def _has_secret_words(self, name: str) -> bool:
        words = words_of(name)
        return any(
            "".join(words[start:end]) in self._names
            for end in range(1, len(words) + 1)
            for start in range(end)
        )

    def mask_named(self, text: str) -> str:
        """Mask secret keys and fields at any depth, and secrets in URLs, in a `repr`."""
        text = self._mask_fields(text)
        return redact(text) if "://" in text or "?" in text else text

    def find_values(self, text: str) -> Iterator[int]:
        """Yield the index at which the value of each secret key or field in a string starts."""
        if self._may_have_secret(text):
            for found in _NAME.finditer(text):
                if self.matches(found[1] or found[2]):
                    yield found.end()

    def _mask_fields(self, text: str) -> str:
        if not self._may_have_secret(text):
            return text
        parts, done = [], 0
        for found in _NAME.finditer(text):
            if found.start() >= done and self.matches(found[1] or found[2]):
                parts += [text[done : found.end()], MASKED]
                done = _end_of_value(text, found.end())
        return "".join(parts) + text[done:]

    def _may_have_secret(self, text: str) -> bool:
        """Rule out most strings much faster than a regular expression can."""
        if ":" not in text and "=" not in text:
            return False
        joined = text.lower().replace("_", "").replace("-", "").replace(" ", "").replace(".", "")
        return any(map(joined.__contains__, self._stems))


DEFAULT_SECRET_NAMES: Final = SecretNames(SECRET_NAMES)


def mask_positions(text: str, positions: Container[int]) -> str:
    """Mask items by index in the `repr` of a tuple or list. Other strings are returned as is."""
    if not text.startswith(("(", "[")):
        return text
    parts, start, index = [text[0]], 1, 0
    while start < len(text) and text[start] not in ")]}":
        end = _end_of_value(text, start)
        # An item without a certain end may include the secret ones that follow it.
        parts.append(MASKED if index in positions or end == len(text) else text[start:end])
        start, index = end + 2 if text.startswith(", ", end) else end + 1, index + 1
        parts.append(text[end:start])
        if not text.startswith(",", end):
            break
    return "".join(parts) + text[start:]


def _end_of_value(text: str, start: int) -> int:
    """Return the index of the comma or bracket after a value, or the text's length if uncertain."""
    depth = 0
    for found in _TOKEN.finditer(text, start):
        token = found[0]
        if token[0] in "'\"":
            follower = text[found.end() : found.end() + 1]
            if len(token) == 1 or follower not in ",:)]}>" or _UNCERTAIN_END.search(token):
                break
        elif token in "([{":
            depth += 1
        elif not depth:
            return found.start()
        elif token != ",":
            depth -= 1
    return len(text)


def is_redacted(arguments: str) -> bool:
    """Return whether displayed arguments were masked or left out."""
    masks = MASKED, f":{MASK}@", f"/{MASK}@", f"={MASK}"
    return any(mask in arguments for mask in masks) or arguments.startswith(NOT_KEPT)
