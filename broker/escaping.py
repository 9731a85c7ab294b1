"""Escapes the characters in applications' text that a terminal would interpret.

These are the C0 and C1 controls, DEL, the bidirectional controls, the line and paragraph separators
and lone surrogates. Backslashes stay as they are, so escaping twice changes nothing.
"""

import re
from typing import Final

_ABOVE_C0: Final = r"\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069\ud800-\udfff"
_IN_TEXT: Final = re.compile(rf"[\x00-\x08\x0b-\x1f{_ABOVE_C0}]")
_IN_LINE: Final = re.compile(rf"[\x00-\x1f{_ABOVE_C0}]")
_IN_JSON: Final = re.compile(f"[{_ABOVE_C0}]")


def escape_controls(text: str) -> str:
    r"""Replace control characters, except tab and newline, with escapes such as `\x1b`."""
    return _IN_TEXT.sub(_as_python, text)


def escape_line(text: str) -> str:
    """Like `escape_controls`, and also escape tab and newline, so that the text is one line."""
    return _IN_LINE.sub(_as_python, text)


def escape_json(text: str) -> str:
    """Escape the control characters that JSON allows in strings. The value stays the same."""
    return _IN_JSON.sub(lambda found: f"\\u{ord(found[0]):04x}", text)


def _as_python(found: re.Match[str]) -> str:
    return ascii(found[0])[1:-1]
