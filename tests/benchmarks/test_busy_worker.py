"""Tests for the figures and the options of the busy-worker benchmark."""

import pytest

from benchmarks.busy_report import Drain, Run, drain_of, summary
from benchmarks.busy_worker import arguments


def test_idle_time_is_measured_within_each_process() -> None:
    starts = [(1, 0.0), (2, 0.005), (1, 0.012), (2, 0.017), (1, 0.04)]
    runs = [Run(pid, start, start + 0.01) for pid, start in starts]
    assert tuple(drain_of(runs)) == pytest.approx((100, (2 + 2 + 18) / 3))


def test_ratios_compare_brokers_within_each_round() -> None:
    ours = [Drain(100, 10), Drain(50, 30), Drain(120, 6)]
    theirs = [Drain(50, 30), Drain(100, 10), Drain(80, 15)]
    lines = summary({"plain": {"A": ours, "B": theirs}}).splitlines()
    assert lines[2] == "| plain | 100 (10.0 ms) | 80 (15.0 ms) |"
    assert lines[-1] == "| plain | 1.50 (0.50 to 2.00) |"


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["--conditions", "local,tape"], "'tape' is not one of local,"),
        (["--workloads", "chords"], "'chords' is not one of plain,"),
        (["--tasks", "99"], "100 to 4000"),
        (["--conditions", "cloud+network"], "needs a C compiler"),
    ],
)
def test_invalid_options_are_rejected_before_starting_brokers(
    words: list[str],
    message: str,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("PATH", "")
    with pytest.raises(SystemExit):
        arguments(words)
    assert message in capsys.readouterr().err
