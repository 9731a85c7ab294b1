"""Cleans up the task IDs that users paste, or read from a file with `xargs`."""

from collections.abc import Iterable, Sequence
from typing import Final

from broker.errors import ConfigError
lazy from broker.client import Client

_BYTE_ORDER_MARK: Final = "\ufeff"


def trim(text: str) -> str:
    """Remove the white space and the byte order mark around an ID or a search phrase."""
    return text.strip().strip(_BYTE_ORDER_MARK).strip()


def checked_id(text: str, label: str = "the ID") -> str:
    """Return a trimmed ID. Raise `ConfigError` if it is blank, because a filter would match all."""
    if not (id := trim(text)):
        raise ConfigError(f"{label} is blank")
    return id


def without_blanks(ids: Sequence[str]) -> tuple[str, ...]:
    """Drop the empty lines of a list of IDs. Raise `ConfigError` if it has nothing else."""
    kept = tuple(filter(trim, ids))
    if ids and not kept:
        raise ConfigError("every ID is blank")
    return kept


def intended_ids(client: Client, given: Iterable[str]) -> tuple[str, ...]:
    """Return the distinct trimmed IDs, but keep one that a queued task has exactly as given."""
    trimmed = {text: trim(text) for text in given}
    padded = [text for text, id in trimmed.items() if text != id]
    exact = client.find_tasks(padded) if padded else {}
    return tuple(dict.fromkeys(text if exact.get(text) else id for text, id in trimmed.items()))
