"""Tests that the lock state table in docs/internals/leases.md matches the code.

To regenerate the table, run `python -m tests.broker.services.locks.test_drawing`.
"""

from pathlib import Path

from broker.services.locks.transitions import OwnerState
from tests.support.state_diagrams import table

PAGE = Path(__file__).resolve().parents[4] / "docs" / "internals" / "leases.md"
BEGIN = "<!-- drawing: made by broker/services/locks/transitions.py -->\n"
END = "<!-- end of drawing -->\n"


def test_manual_table_matches_code() -> None:
    before, _, rest = PAGE.read_text().partition(BEGIN)
    shown, _, after = rest.partition(END)
    assert before
    assert after
    assert shown == table(), "run python -m tests.broker.services.locks.test_drawing"
    assert all(state.name in shown for state in OwnerState)


if __name__ == "__main__":
    text = PAGE.read_text()
    begin, end = text.index(BEGIN) + len(BEGIN), text.index(END)
    PAGE.write_text(text[:begin] + table() + text[end:])
