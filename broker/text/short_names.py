"""Shortens task names for display."""

from collections import Counter
from collections.abc import Iterable


def shortest_endings(names: Iterable[str]) -> dict[str, str]:
    """Map each name to its shortest ending that follows a dot and ends none of the other names.

    A name without such an ending maps to itself. Filters accept these endings as short names.
    """
    endings = {name: _endings(name) for name in names}
    uses = Counter(ending for some in endings.values() for ending in some)
    return {
        name: next((ending for ending in some if uses[ending] == 1), name)
        for name, some in endings.items()
    }


def _endings(name: str) -> list[str]:
    """Return the endings of a name, shortest first. Only a dotted path has more than one."""
    parts = name.split(".")
    if " " in name or not all(parts):
        return [name]
    return [".".join(parts[at:]) for at in reversed(range(len(parts)))]
