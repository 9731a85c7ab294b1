"""Tests for the interaction between the progress line and confirmation prompts."""

import io
import re
import sys
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from broker.cli import progress
from broker.cli.confirmation import confirm
from broker.cli.node import recover as node_recover
from broker.cli.progress import ProgressLine


class Screen(io.StringIO):
    def isatty(self) -> bool:
        return True


class SlowReader(io.StringIO):
    """A fake stdin that pauses, then records the screen content before it responds."""

    def __init__(self, answer: str, screen: Screen) -> None:
        super().__init__(answer)
        self._screen = screen
        self.seen = ""

    def isatty(self) -> bool:
        return True

    def readline(self, size: int | None = -1, /) -> str:
        time.sleep(0.1)
        self.seen = self._screen.getvalue()
        return super().readline(-1 if size is None else size)


def wait_for(screen: Screen, text: str) -> None:
    ends = time.monotonic() + 10
    while text not in screen.getvalue():
        assert time.monotonic() < ends
        time.sleep(0.005)


@pytest.mark.parametrize(
    ("ask", "answer", "question"),
    [
        (lambda: confirm("Remove it?", yes=False), "y\n", "Remove it?"),
        (
            lambda: node_recover._confirm_cluster_name("shop", None),
            "shop\n",
            "Type the name of the cluster",
        ),
    ],
)
def test_progress_line_does_not_overwrite_prompt(
    ask: Callable[[], None], answer: str, question: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    screen = Screen()
    reader = SlowReader(answer, screen)
    for name, stream in (("stderr", screen), ("__stderr__", screen), ("stdin", reader)):
        monkeypatch.setattr(sys, name, stream)
    monkeypatch.setattr(progress, "DELAY_S", 0.0)
    monkeypatch.setattr(progress, "EVERY_S", 0.01)
    with ProgressLine() as report:
        wait_for(screen, "working")
        ask()
        report("continuing")
        wait_for(screen, "continuing")
    last = reader.seen.rpartition(progress.ERASE_LINE)[2]
    assert last.startswith(question)
    assert "working" not in last


def test_only_confirmation_module_prompts_the_user() -> None:
    files = Path(progress.__file__).parent.glob("*.py")
    asking = [
        file.name for file in files if re.search(r"\bclick\.(confirm|prompt)\b", file.read_text())
    ]
    assert asking == ["confirmation.py"]
