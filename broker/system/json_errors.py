"""Explains syntax errors in hand-edited JSON files."""

import json


def json_fault(error: json.JSONDecodeError) -> str:
    """Describe a JSON syntax error and name the line to fix.

    That line may come before the one that the parser reports.
    """
    before, rest = error.doc[: error.pos].rstrip(), error.doc[error.pos :].lstrip()
    line = before.count("\n") + 1
    if not rest:
        return f"line {line}: unexpected end of file; is a }} missing?"
    if rest.startswith(("//", "/*", "#")):
        place = len(error.doc) - len(rest)
        return (
            f"line {error.doc.count(chr(10), 0, place) + 1}: JSON does not allow comments; remove "
            "the comment"
        )
    if rest.startswith(("“", "”", "„", "'")):
        return f'line {error.lineno}: keys and strings must use straight double quotes (")'
    if "',' delimiter" in error.msg:
        return f"line {line}: missing comma at the end of the line"
    if before.endswith(",") or "trailing comma" in error.msg:
        return f"line {line}: remove the trailing comma"
    return f"line {error.lineno}: invalid JSON ({error.msg})"
