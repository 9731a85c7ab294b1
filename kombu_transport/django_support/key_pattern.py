"""Matches cache keys against the glob patterns of Redis's `KEYS` command.

`fnmatch` is unsuitable, because it has no backslash escapes and negates a set with `!`, not `^`.
"""

import re
from typing import Final

from broker.errors import InvalidArgument

PATTERN_LENGTH_MAX: Final = 1024

_TOKEN: Final = re.compile(r"\[(\^?)((?:\\.|[^]]-.|[^]])*)]?|\\?(.)", re.DOTALL)
_MEMBER: Final = re.compile(r"([^\\])-(.)|\\?(.)", re.DOTALL)


class KeyPattern:
    """A pattern with `*`, `?`, `[a-c]`, `[^a]` and backslash escapes."""

    def __init__(self, pattern: str) -> None:
        if len(pattern) > PATTERN_LENGTH_MAX:
            text = f"the pattern has {len(pattern)} characters; the limit is {PATTERN_LENGTH_MAX}"
            raise InvalidArgument(text)
        self.prefix = ""  #: every matching key starts with this
        parts, is_literal = [r"\A"], True
        for token in _TOKEN.finditer(pattern):
            is_literal = is_literal and token[0][0] not in "*?["
            if is_literal:
                self.prefix += token[3]
            if token[0] == "*":
                parts.append("")
            else:
                parts[-1] += _character_regex(token)
        parts[-1] += r"\Z"
        # One expression with `.*` between these parts could take exponential time.
        self._parts = [re.compile(part, re.DOTALL) for part in parts]

    def matches(self, key: str) -> bool:
        position = 0
        for part in self._parts:
            if (found := part.search(key, position)) is None:
                return False
            position = found.end()
        return True


def _character_regex(token: re.Match[str]) -> str:
    negation, members, literal = token.groups()
    if literal is not None:
        return "." if token[0] == "?" else re.escape(literal)
    if not members:
        return "." if negation else "(?!)"
    ranges = (sorted("".join(member)) for member in _MEMBER.findall(members))
    return "[" + negation + "".join("-".join(map(re.escape, ends)) for ends in ranges) + "]"
