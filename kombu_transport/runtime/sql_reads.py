"""Recognizes the SQL statements that a rollback cannot undo, because they write nothing."""

import re
from typing import Final

_QUOTED: Final = re.compile(r"""'[^']*'|"[^"]*"|`[^`]*`|--[^\n]*|/\*.*?\*/""", re.DOTALL)
_WORD: Final = re.compile(r"(\w+)(\s*\()?")
_SETTINGS: Final = frozenset(("set", "show", "begin", "savepoint", "release", "rollback"))
_QUERIES: Final = frozenset(("select", "with", "values"))
_WRITES: Final = frozenset(("insert", "update", "delete", "merge", "into"))
_BEFORE_PARENTHESIS: Final = re.compile(
    # keywords and types
    "select|with|values|from|join|on|using|where|and|or|not|in|exists|any|all|some|as|by|having|"
    "case|when|then|else|between|like|ilike|is|distinct|union|intersect|except|lateral|over|filter|"
    "group|limit|offset|first|next|top|row|array|cast|char|varchar|numeric|decimal|timestamp|"
    # built-in functions without side effects
    "count|sum|min|max|avg|coalesce|nullif|ifnull|greatest|least|abs|round|floor|ceil|mod|random|"
    "lower|upper|length|trim|concat|replace|substr|substring|now|date|date_trunc|extract|strftime|"
    "row_number|rank|dense_rank|lag|lead|unnest|array_agg|string_agg|group_concat|set_config|"
    "json_extract|json_quote|jsonb?_agg|jsonb?_build_object"
)


def is_known_read(statement: str) -> bool:
    """Return whether a statement only reads. An unknown function counts as a write."""
    text = _QUOTED.sub(lambda quoted: " " if quoted[0][0] in "-/" else " _ ", statement).lower()
    return all(_is_read(_WORD.findall(part)) for part in text.split(";"))


def _is_read(words: list[tuple[str, str]]) -> bool:
    if not words or words[0][0] in _SETTINGS:
        return True
    return words[0][0] in _QUERIES and not any(
        word in _WRITES or (parenthesis and not _BEFORE_PARENTHESIS.fullmatch(word))
        for word, parenthesis in words
    )
