r"""Translates RabbitMQ policy patterns to RaftMQ's pattern syntax.

    ^(?!amq\.).*     ->  ^([^a]|a[^m]|am[^q]|amq[^.])|^(a|am|amq)$
    \Aorders\z       ->  ^orders$
    [[:alnum:]_]+    ->  [A-Za-z0-9_]+

RaftMQ does not support lookaround, because it can make matching very slow.
"""

import re
from typing import Final

_EXCLUDES: Final = re.compile(r"\^\(\?!\^?((?:[\w ./:@-]|\\\W)+?)(?:\.\*)?\)(?:\.[*+]\??)?\$?")

_ESCAPED: Final = re.compile(r"\\.", re.DOTALL)
_ENDS: Final = {r"\A": "^", r"\z": "$", r"\Z": "$"}
_CLASS: Final = re.compile(r"\[:([a-z]+):\]")
_CLASSES: Final = {
    "alnum": "A-Za-z0-9",
    "alpha": "A-Za-z",
    "digit": "0-9",
    "lower": "a-z",
    "upper": "A-Z",
    "word": r"\w",
    "xdigit": "0-9A-Fa-f",
}
_SPECIAL: Final = "\\.[]()*+?{}|^$"
_SPECIAL_IN_BRACKETS: Final = "\\]^-"


def translate_pattern(pattern: str) -> str:
    """Return an equivalent RaftMQ pattern, leaving untranslatable parts unchanged."""
    pattern = _ESCAPED.sub(lambda found: _ENDS.get(found[0], found[0]), pattern)
    pattern = _CLASS.sub(lambda found: _CLASSES.get(found[1], found[0]), pattern)
    return _without_lookahead(pattern)


def _without_lookahead(pattern: str) -> str:
    found = _EXCLUDES.fullmatch(pattern)
    if found is None or "." in (beginning := found[1]).replace("\\.", ""):
        return pattern
    letters = re.sub(r"\\(\W)", r"\1", beginning)
    heads = [_escape(letters[:count], _SPECIAL) for count in range(len(letters))]
    excluded = [_escape(letter, _SPECIAL_IN_BRACKETS) for letter in letters]
    others = "|".join(f"{head}[^{one}]" for head, one in zip(heads, excluded, strict=True))
    shorter = f"|^({'|'.join(heads[1:])})$" if len(heads) > 1 else ""
    return f"^({others}){shorter}"


def _escape(letters: str, special: str) -> str:
    return "".join(f"\\{letter}" if letter in special else letter for letter in letters)
