"""Tests for the arrivals and the options of the steady-load benchmark."""

import itertools
import statistics
from pathlib import Path

import pytest

from benchmarks.production_load import arguments, arrivals


def test_arrivals_repeat_for_same_seed_only() -> None:
    assert arrivals(20, 5, 1) == arrivals(20, 5, 1) != arrivals(20, 5, 2)


def test_arrivals_are_poisson_process_spread_over_four_threads() -> None:
    threads = arrivals(100, 20, 0)
    assert [len(times) for times in threads] == [500] * 4
    assert all(times == sorted(times) for times in threads)
    gaps = [b - a for a, b in itertools.pairwise(sorted(itertools.chain(*threads)))]
    # The mean of an exponential distribution equals its standard deviation.
    assert statistics.fmean(gaps) == pytest.approx(0.01, rel=0.01)
    assert statistics.stdev(gaps) == pytest.approx(0.01, rel=0.1)


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["--brokers", "raftmq-3,kafka"], "'kafka' is not one of raftmq-3,"),
        (["--rates", "20,0"], "'0' is not a whole number"),
        (["--rounds", "0"], "1 or more"),
        (["--other", str(Path(__file__).parent)], "is not a checkout"),
        (["--brokers", "rabbitmq"], "rabbitmq is not installed"),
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
