"""Parses booleans as users write them in queries, options and settings."""

from typing import Final

_VALUES: Final = {
    **dict.fromkeys(("1", "true", "yes", "on"), True),
    **dict.fromkeys(("0", "false", "no", "off"), False),
}


def parse_boolean(text: str) -> bool | None:
    """Parse a boolean, ignoring case. Return None if the string is not recognized."""
    return _VALUES.get(text.strip().lower())
