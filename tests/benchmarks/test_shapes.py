"""Tests for the counters, the tables and the options of the benchmark of common workloads."""

import os
import shutil
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.io_totals import DiskTotals, traffic_bytes
from benchmarks.shapes import arguments
from benchmarks.shapes_app import SHAPES
from benchmarks.shapes_report import PAGES, Cost, times, write
from tests.support.cluster import ROOT

WRITES = """
import os
buffered = os.open("file", os.O_WRONLY | os.O_CREAT)
os.pwrite(buffered, b"two pages", 4090)
os.writev(buffered, [b"one", b"page"])
os.fdatasync(buffered)
os.pwrite(os.open("file", os.O_WRONLY | os.O_DSYNC), b"one page", 0)
os.writev(os.pipe()[1], [b"not a file"])
"""


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="needs LD_PRELOAD")
def test_disk_totals_count_pages_and_treat_synchronous_write_as_fsync(tmp_path: Path) -> None:
    disk = DiskTotals(tmp_path)
    command = [sys.executable, "-S", "-c", WRITES]
    subprocess.run(command, cwd=tmp_path, env=os.environ | disk.environment, check=True)
    assert disk.read() == (2, 3, 4 * 4096)


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("ss"), reason="needs ss")
def test_traffic_counts_each_direction_once() -> None:
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as near,
        server.accept()[0] as far,
    ):
        for sender, receiver, size in (near, far, 10_000), (far, near, 5_000):
            sender.sendall(bytes(size))
            receiver.recv(size, socket.MSG_WAITALL)
        assert 15_000 < traffic_bytes([server.getsockname()[1]]) < 17_000


def test_pages_get_median_times_and_mean_counters(tmp_path: Path) -> None:
    for page in PAGES:
        (tmp_path / page).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / page, tmp_path / page)
    ours = [
        Cost(0.002, 1, 2, 3000, 4000),
        Cost(0.004, 1, 2, 3000, 4000),
        Cost(0.009, 4, 5, 0, 1000),
    ]
    rounds = {"A": ours, "B": [Cost(0.001), Cost(0.008), Cost(0.003)]}
    write(dict.fromkeys(SHAPES, rounds), 3, tmp_path)
    benchmarks, capacity = ((tmp_path / page).read_text() for page in PAGES)
    assert "| Chain of 50 | 4.0 | 3.0 (2.00x) |" in benchmarks
    assert "| Group of 1,000 | 2 | 3 | 2 | 3 |" in capacity


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["--only", "chain"], "'chain' is not one of drain-10ms,"),
        (["--only", "chain-50", "--write"], "not allowed with"),
        ([], "needs redis-server"),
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


def test_shape_that_a_broker_cannot_run_is_reported_as_not_measured() -> None:
    table = times({"task-events": {"A": [Cost(0.002)], "B": []}}, ["task-events"])
    assert table.endswith("| 2.0 | not measured |")
