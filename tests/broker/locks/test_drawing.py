"""Tests that the lock state diagram in docs/internals/leases.md matches the code.

To regenerate the diagram, run `python -m tests.broker.locks.test_drawing`.
"""

from __future__ import annotations

from pathlib import Path

from broker.locks.transitions import OwnerState
from tests.support.state_diagrams import drawing, table

PAGE = Path(__file__).resolve().parents[3] / "docs" / "internals" / "leases.md"
BEGIN = "<!-- drawing: made by broker/locks/transitions.py -->\n"
END = "<!-- end of drawing -->\n"


def block() -> str:
    """Return the text that belongs between the markers."""
    return f"```mermaid\n{drawing()}```\n\n{table()}"


def test_manual_diagram_matches_code() -> None:
    before, _, rest = PAGE.read_text().partition(BEGIN)
    shown, _, after = rest.partition(END)
    assert before
    assert after
    assert shown == block(), "run python -m tests.broker.locks.test_drawing"
    assert all(state.name in shown for state in OwnerState)


if __name__ == "__main__":
    text = PAGE.read_text()
    begin, end = text.index(BEGIN) + len(BEGIN), text.index(END)
    PAGE.write_text(text[:begin] + block() + text[end:])
