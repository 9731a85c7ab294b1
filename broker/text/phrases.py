"""Finds a phrase, such as an email address, in the forms in which tasks and results store it."""

import json
import re
from collections.abc import Iterator
from itertools import chain
from typing import Final
from urllib.parse import quote, quote_plus

LETTER: Final = r"[^\W_\u0e00-\u0eff\u2e80-\ud7ff]"
"""A letter or digit of a script that separates words, unlike Thai, Chinese, Japanese and Korean."""
GENERATED: Final = re.compile(
    r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}|\d{4}-\d\d-\d\dt\d\d:\d\d:\d\d(?:\.\d+)?"
)
"""UUIDs and timestamps, whose parts equal a short number by chance."""
_AFTER_ESCAPE: Final = r"(?<=\\[nrt])|(?<=%[0-9a-f]{2})|(?<=\\x[0-9a-f]{2})|(?<=\\u[0-9a-f]{4})"
"""An escaped separator ends with a letter or digit, as in `Dear\\nAnn` and `to%3Dann`."""
ESCAPED_LETTERS: Final = (
    r"\\u0(?:0[c-f]|[1-4][0-9a-f])[0-9a-f]",
    r"%(?:c[3-9a-f]|d[0-3])%[89ab][0-9a-f]",
    r"\\x(?:c[3-9a-f]|d[0-3])\\x[89ab][0-9a-f]",
)
"""A Latin, Greek or Cyrillic letter as JSON, a URL and the `repr` of bytes escape it."""
_WORD_START: Final = rf"(?:(?<!{LETTER})|{_AFTER_ESCAPE})" + "".join(
    f"(?<!{each})" for each in ESCAPED_LETTERS
)
_WORD_END: Final = rf"(?!{LETTER}|\\?(?:{'|'.join(ESCAPED_LETTERS)}))"
_ADDRESS_START: Final = r"(?<!\w[._+-])(?<!\w%2b)(?<!\b[dlo]['\u2019])"
"""An apostrophe continues only names such as O'Ann, because elsewhere it may open a `repr`."""
_GENERATED_CHARS_MAX: Final = 36
_STRING_HEADER: Final = re.compile(rb"[\xa0-\xbf\x8c\xd9\xda]")
"""The type byte of a msgpack string of up to 64 KiB, or of a short pickled string."""
_STRING_BYTES: Final = 255
_WINDOW_BYTES: Final = 4096


class Phrase:
    """A phrase that must occur whole, in any letter case.

    `ann@example.com` is found in `to=Ann%40example.com`, but not in `joann@example.com` or
    `mary.ann@example.com`, which belong to other people. With `embedded`, an address may be
    continued by punctuation, as in the latter and in `ann@example.com.csv`.
    """

    def __init__(self, text: str, *, embedded: bool = False) -> None:
        cases = dict.fromkeys((text, text.lower(), text.upper(), text.title(), text.capitalize()))
        self.forms = tuple({form.lower(): None for each in cases for form in _escaped(each)})
        self._start = _WORD_START if re.match(LETTER, text[:1]) else ""
        self._end = _WORD_END if re.match(LETTER, text[-1:]) else ""
        self.is_generated = GENERATED.search(text.lower()) is not None
        if "@" in text and not embedded:
            self._start += _ADDRESS_START if self._start else ""
            self._end += r"(?![.-]\w)" if self._end else ""

    def is_in(self, text: str) -> bool:
        text = text.lower()
        for form in filter(text.__contains__, self.forms):
            # A pattern that starts with a literal is found much faster than one that looks behind.
            pattern = f"{re.escape(form)}(?<={self._start}(?s:.){{{len(form)}}}){self._end}"
            for found in re.finditer(pattern, text):
                if self.is_generated or not _is_part_of_generated(text, *found.span()):
                    return True
        return False

    def may_be_in(self, data: bytes) -> bool:
        """Return whether serialized data contains the phrase, perhaps as part of a longer word."""
        text = data.decode(errors="replace").lower()
        return any(form in text for form in self.forms)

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
            texts = chain((data,), self._strings_near_phrase(data))
            return any(self.is_in(each.decode(errors="replace")) for each in texts)

    def _strings_near_phrase(self, data: bytes) -> Iterator[bytes]:
        """Skip the windows without the phrase, because splitting megabytes would stall the node."""
        for low in range(0, len(data), _WINDOW_BYTES):
            high = low + _WINDOW_BYTES
            if self.may_be_in(data[low : high + _STRING_BYTES]):
                for header in _STRING_HEADER.finditer(data, max(0, low - _STRING_BYTES - 3), high):
                    yield string_at(data, header.start())


def string_at(data: bytes, at: int) -> bytes:
    """Return the pickled or msgpack string whose type byte is at an index, or b"" if there is none.

    A longer string is cut after 255 bytes, and a letter is added so that the cut ends no word.
    """
    kind = data[at]
    if 0xA0 <= kind <= 0xBF:
        return data[at + 1 : at + 1 + kind - 0xA0]
    if kind in (0x8C, 0xD9):
        return data[at + 2 : at + 2 + int.from_bytes(data[at + 1 : at + 2], "big")]
    return data[at + 3 : at + 3 + _STRING_BYTES] + b"x" if kind == 0xDA else b""


def _is_part_of_generated(text: str, start: int, end: int) -> bool:
    near = GENERATED.finditer(
        text, max(0, start - _GENERATED_CHARS_MAX), end + _GENERATED_CHARS_MAX
    )
    return any(each.start() < end and start < each.end() for each in near)


def _escaped(text: str) -> tuple[str, ...]:
    """Return a string as it is, and as JSON, JSON within JSON, a `repr` and a URL contain it."""
    in_json, in_bytes = _as_json(text), repr(text.encode())[2:-1]
    in_urls = quote(text), quote(text, ""), quote_plus(text)
    return text, in_json, _as_json(in_json), _as_repr(text), in_bytes, _as_json(in_bytes), *in_urls


def _as_json(text: str) -> str:
    return json.dumps(text)[1:-1]


def _as_repr(text: str) -> str:
    return text.replace("\\", "\\\\").replace("'", "\\'")
