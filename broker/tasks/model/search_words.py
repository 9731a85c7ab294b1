"""Tokenization for the text search of both finished and unfinished tasks."""

import re
import string
from typing import Final

from broker.wire.task_ends import TaskEnd

ADDRESS: Final = re.compile(r"(?<![\w.+-])[\w.+-]++@[\w-]++(?:\.[\w-]++)+")
"""Matches an email address."""

_SEPARATORS: Final = (string.punctuation + string.whitespace + "\0").encode()
_SPACES: Final = bytes.maketrans(_SEPARATORS, b" " * len(_SEPARATORS))


def words_of(text: str) -> list[bytes]:
    """Split a string into lowercase words at punctuation and whitespace."""
    return text.lower().encode().translate(_SPACES).split()


def searchable_text(end: TaskEnd) -> str:
    """Return the searchable text of a run record."""
    return f"{end.task} {end.arguments} {end.worker} {end.key} {end.error} {end.message}"
