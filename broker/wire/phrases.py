"""Finds a phrase, such as an email address, in the forms in which tasks and results store it."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from typing import Final
from urllib.parse import quote, quote_plus

_LETTER: Final = r"[^\W_\u0e00-\u0eff\u2e80-\ud7ff]"
"""A letter or digit of a script that separates words, unlike Thai, Chinese, Japanese and Korean."""
_GENERATED: Final = re.compile(
    r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}|\d{4}-\d\d-\d\dt\d\d:\d\d:\d\d(?:\.\d+)?"
)
"""UUIDs and timestamps, whose parts equal a short number by chance."""
_AFTER_ESCAPE: Final = r"(?<=\\[nrt])|(?<=%[0-9a-f]{2})|(?<=\\x[0-9a-f]{2})|(?<=\\u[0-9a-f]{4})"
"""An escaped separator ends with a letter or digit, as in `Dear\\nAnn` and `to%3Dann`."""


class Phrase:
    """A phrase that must occur whole, in any letter case.

    `ann@example.com` is found in `to=Ann%40example.com`, but not in `joann@example.com` or
    `mary.ann@example.com`, which belong to other people.
    """

    def __init__(self, text: str) -> None:
        cases = dict.fromkeys((text, text.lower(), text.upper(), text.title()))
        escapes = (str, _as_json, _as_repr, quote, quote_plus)
        self._forms = tuple({escape(each).lower(): None for each in cases for escape in escapes})
        start = rf"(?<!{_LETTER})" if re.match(_LETTER, text[:1]) else ""
        end = rf"(?!{_LETTER})" if re.match(_LETTER, text[-1:]) else ""
        self._is_generated = _GENERATED.search(text.lower()) is not None
        if "@" in text:
            start += r"(?<!\w[._+-])" if start else ""
            end += r"(?![.-]\w)" if end else ""
        forms = "|".join(map(re.escape, self._forms))
        self._search = re.compile(rf"(?:{start}|{_AFTER_ESCAPE})(?:{forms}){end}").search

    def is_in(self, text: str) -> bool:
        text = text.lower()
        if not any(form in text for form in self._forms):
            return False
        return self._search(text if self._is_generated else _GENERATED.sub(" ", text)) is not None

    def may_be_in(self, data: bytes) -> bool:
        """Return whether serialized data contains the phrase, perhaps as part of a longer word."""
        text = data.decode(errors="replace").lower()
        return any(form in text for form in self._forms)

    def is_in_serialized(self, data: bytes) -> bool:
        """Return whether a serialized message body or result contains the phrase.

        In pickle and msgpack, the bytes next to a string may look like letters. Such data is
        therefore searched string by string, wherever a type byte is followed by a length.
        """
        if not self.may_be_in(data):
            return False
        try:
            return self.is_in(data.decode())
        except UnicodeDecodeError:
            texts = (data, *_short_strings(data))
            return any(self.is_in(each.decode(errors="replace")) for each in texts)


def _short_strings(data: bytes) -> Iterator[bytes]:
    """Yield everything that may be a pickled or msgpack string of up to 255 bytes."""
    for found in re.finditer(rb"[\xa0-\xbf]|[\x8c\xd9](?=(.))", data, re.DOTALL):
        start = found.end() + (found[1] is not None)
        yield data[start : start + (found[1][0] if found[1] else found[0][0] - 0xA0)]


def _as_json(text: str) -> str:
    return json.dumps(text)[1:-1]


def _as_repr(text: str) -> str:
    return text.replace("\\", "\\\\").replace("'", "\\'")
