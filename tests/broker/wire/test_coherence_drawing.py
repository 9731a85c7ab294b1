"""Tests that the cache state tables in docs/internals/leases.md match the code.

To regenerate the tables, run `python -m tests.broker.wire.test_coherence_drawing`.
"""

from enum import IntEnum
from pathlib import Path

import pytest

from broker.wire.cache import KEY_STEPS, STEPS, Copy, CopyAction, KeyAction, KeyState

PAGE = Path(__file__).resolve().parents[3] / "docs" / "internals" / "leases.md"
END = "<!-- end of drawing -->\n"


def copies() -> str:
    """Return the table of a cached copy's state changes and the session's actions."""
    arrows: dict[tuple[str, str], list[str]] = {}
    for (state, event), step in sorted(STEPS.items()):
        if step.to is not state:
            _add(arrows, state, step.to, event, step.act, CopyAction.NOTHING)
    return _table("State of the copy", arrows)


def directories() -> str:
    """Return the table of a key's states in the directory, without requests that wait."""
    arrows: dict[tuple[str, str], list[str]] = {}
    for (state, want), turn in sorted(KEY_STEPS.items()):
        if turn.action is not KeyAction.WAIT:
            _add(arrows, state, turn.to, want, turn.action, KeyAction.WAIT)
    return _table("State in the directory", arrows)


def _add(
    arrows: dict[tuple[str, str], list[str]],
    state: IntEnum,
    to: IntEnum,
    event: IntEnum,
    act: IntEnum,
    silent: IntEnum,
) -> None:
    said = "" if act is silent else f" / {_words(act)}"
    arrows.setdefault((state.name, to.name), []).append(f"{_words(event)}{said}")


def _table(subject: str, arrows: dict[tuple[str, str], list[str]]) -> str:
    lines = [f"| {subject} | Event / action | Next state |", "|---|---|---|"]
    for (state, to), labels in arrows.items():
        lines.append(f"| `{state}` | {', '.join(labels)} | `{to}` |")
    return "\n".join(lines) + "\n"


def _words(word: IntEnum) -> str:
    return word.name.lower().replace("_", " ")


DRAWINGS = {"copies": (copies, Copy), "directories": (directories, KeyState)}


def begin(name: str) -> str:
    """Return the marker that precedes the named table."""
    return f"<!-- drawing of {name}: made by broker/wire/cache.py -->\n"


def block(name: str) -> str:
    """Return the text that belongs between the markers."""
    return DRAWINGS[name][0]()


@pytest.mark.parametrize("name", DRAWINGS)
def test_manual_table_matches_code(name: str) -> None:
    _, mark, rest = PAGE.read_text().partition(begin(name))
    assert mark
    shown, mark, _ = rest.partition(END)
    assert mark
    assert shown == block(name), "run python -m tests.broker.wire.test_coherence_drawing"
    assert all(state.name in shown for state in DRAWINGS[name][1])


if __name__ == "__main__":
    text = PAGE.read_text()
    for each in DRAWINGS:
        before, _, rest = text.partition(begin(each))
        text = before + begin(each) + block(each) + END + rest.partition(END)[2]
    PAGE.write_text(text)
