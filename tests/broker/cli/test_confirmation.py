"""Tests for the confirmation prompt of destructive commands."""

import io
import sys

import click
import pytest

from broker.actions.nodes_as_text import removal_text
from broker.cli.confirmation import confirm


class Terminal(io.StringIO):
    """A fake interactive stdin with predefined input."""

    def isatty(self) -> bool:
        return True


@pytest.mark.parametrize(
    ("typed", "code", "said"),
    [
        ("n\n", 1, "nothing was changed"),
        ("\n", 1, "nothing was changed"),
        ("", 130, "interrupted: nothing was changed"),
    ],
)
def test_declined_prompt_reports_that_nothing_changed(
    typed: str, code: int, said: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "stdin", Terminal(typed))
    with pytest.raises(click.ClickException) as declined:
        confirm("Remove it?", yes=False, alone=True)
    assert (declined.value.exit_code, declined.value.message) == (code, said)


def test_action_is_confirmed_by_typing_y_or_passing_yes_option(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(sys, "stdin", Terminal("y\n"))
    confirm("Remove it?", yes=False)
    assert sys.stdin.read() == ""
    confirm("Remove it?", yes=True)


def test_prompt_without_terminal_fails_unless_unattended_use_is_allowed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(sys, "stdin", io.StringIO("y\n"))
    with pytest.raises(click.UsageError, match=r"Remove it\? Cannot ask for confirmation"):
        confirm("Remove it?", yes=False)
    confirm("Remove it?", yes=False, alone=True)
    assert sys.stdin.read() == "y\n", "the input was not read"


@pytest.mark.parametrize(
    ("left", "text"),
    [
        (1, "1 member will remain without n9: any further failure will stop the cluster"),
        (2, "2 members will remain without n9: any further failure will stop the cluster"),
        (4, "4 members will remain without n9: the cluster will tolerate 1 failure"),
        (5, "5 members will remain without n9: the cluster will tolerate 2 failures"),
    ],
)
def test_removal_prompt_states_remaining_fault_tolerance(left: int, text: str) -> None:
    assert removal_text("n9", left) == text
    assert removal_text("n9", left, "shop") == text.replace("remain", "remain in cluster 'shop'")
