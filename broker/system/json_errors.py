"""Explains syntax errors in hand-edited JSON files."""

from __future__ import annotations

import json


def json_fault(error: json.JSONDecodeError) -> str:
    """Describe a syntax error and the line to fix, which may precede the one the parser reports."""
    before, rest = error.doc[: error.pos].rstrip(), error.doc[error.pos :].lstrip()
    line = before.count("\n") + 1
    if not rest:
        return f"line {line}: the file ends too early; is a }} missing?"
    if rest.startswith(("//", "/*", "#")):
        place = len(error.doc) - len(rest)
        return f"line {error.doc.count(chr(10), 0, place) + 1}: JSON has no comments, remove it"
    if rest.startswith(("“", "”", "„", "'")):
        return f'line {error.lineno}: names and texts need straight double quotes (")'
    if "',' delimiter" in error.msg:
        return f"line {line}: a comma is missing at its end"
    if before.endswith(",") or "trailing comma" in error.msg:
        return f"line {line}: remove the comma at its end"
    return f"line {error.lineno}: this is not valid JSON ({error.msg})"
