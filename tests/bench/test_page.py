"""Tests for the output of `make bench-report`, using simple synthetic measurements."""

from __future__ import annotations

import shutil
from pathlib import Path
from xml.etree import ElementTree

import pytest

from tests.bench import blocks, goals, memory, slow_disk
from tests.bench.comparison import LOCK, PARTS, README, arguments, command_of
from tests.bench.curves import CURVES
from tests.bench.figures import Comparison
from tests.bench.page import BLOCK, CURVES_BLOCK, README_ROWS, write, write_curves, write_readme
from tests.bench.probed_node import Reading

SVG = "{http://www.w3.org/2000/svg}"
OURS, RABBITMQ = "RaftMQ, 3 nodes", "RabbitMQ 3.10.8, 3 nodes"
REDIS, QUICK_REDIS = "Redis 7.0.15, fsync always", "Redis 7.0.15, no fsync"


def page_with(folder: Path, *names: str) -> Path:
    page = folder / "speed.md"
    marked = (f"{begin}\nan older table\n{end}\n" for begin, end in map(blocks.markers, names))
    page.write_text(f"before\n{''.join(marked)}after\n")
    return page


def test_table_and_charts_are_written_between_markers(tmp_path: Path) -> None:
    ours, theirs = OURS, "Redis <7>"
    seen = Comparison(
        "make bench-report",
        "a machine",
        others=[0.0, 0.1, 0.0],
        rows={
            "publish": {ours: [100.0, 1000.0, 200.0], theirs: [50.0, 500.0, 50.0]},
            "get, ms": {ours: [4.0, 4.0, 4.0], theirs: [1.0, 2.0, 2.0]},
            "lock, ms": {ours: [1.0, 1.0, 1.0]},
        },
        curves={
            name: {ours: {1: [1.0], 10: [2.0]}, theirs: {1: [3.0], 10: [90.0]}} for name in CURVES
        },
    )
    page = page_with(tmp_path, BLOCK, CURVES_BLOCK)
    write(seen, page)
    write_curves(seen, page)
    text = page.read_text()
    assert text.startswith("before\n<!--") and text.endswith("-->\nafter\n")
    assert "| publish | 200 | 50 |\n| get, ms | 4 | 2 |\n| lock, ms | 1 | |\n" in text
    assert "older" not in text and "busy" not in text and "goal" not in text

    # A slow round affects both brokers. For durations, half the time is twice as good.
    seen.others = [1.5, 1.5, 1.5]
    write(seen, page)
    text = page.read_text()
    assert "| publish | 1x | 0.5x |\n| get, ms | 1x | 2x |\n" in text and "busy" in text

    for picture in ("throughput", "latency", "cost"):
        file = tmp_path / f"speed-{picture}.svg"
        words = [text.text for text in ElementTree.parse(file).iter(f"{SVG}text")]
        assert {ours, theirs} <= set(words) and "better" in str(words[0])
        assert file.name in text and file.stat().st_size < 30_000


def test_benchmarks_page_links_to_charts_outside_its_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "reference").mkdir()
    page = page_with(tmp_path / "reference", BLOCK)
    monkeypatch.setattr(blocks, "PAGE", page)
    write(Comparison("", "", [0.0], {"publish": {OURS: [1.0]}}), page)
    assert "](../performance-throughput.svg)" in page.read_text()
    assert (tmp_path / "performance-throughput.svg").exists()


def test_writing_block_leaves_other_blocks_unchanged(tmp_path: Path) -> None:
    page = page_with(tmp_path, "one", "two", "three")
    before = page.read_text()
    blocks.write(page, "two", r"new \1")
    assert page.read_text().count("an older table") == 2 and "\nnew \\1\n" in page.read_text()
    blocks.write(page, "two", "an older table")
    assert page.read_text() == before


def test_goals_table_compares_each_figure_with_its_own_baseline() -> None:
    rows = {
        "confirmed publish, 1 thread": {OURS: [140.0, 10.0, 300.0], RABBITMQ: [100.0, 10.0, 200.0]},
        "confirmed publish, 8 threads": {OURS: [150.0], REDIS: [1.0]},
        "Celery: delay().get(), ms": {OURS: [5.0], RABBITMQ: [4.0]},
        LOCK: {OURS: [1.0], QUICK_REDIS: [0.1], REDIS: [0.8]},
        "declare queue, exchange, binding": {OURS: [150.0]},
        "idle CPU, % of a core": {OURS: [1.0, 1.5, 3.0]},
    }
    lines = goals.table(Comparison("", "", rows=rows)).splitlines()[2:]
    assert [line.split("| ", 3)[3] for line in lines] == [
        "1.40x | 1.00x, 1.50x | yes |",
        "not measured | | |",
        "0.80x | 0.80x, 0.80x | no |",
        "0.80x | 0.80x, 0.80x | yes |",
        "150, 0.50x the goal | 150, 150 | no |",
        "1.50, 0.75x the limit | 3.00, 1.00 | yes |",
    ]


def test_readme_update_requires_complete_results_from_idle_machine(tmp_path: Path) -> None:
    readme = Path(shutil.copy(README, tmp_path))
    figures = {OURS: [1000.0], QUICK_REDIS: [4.0], REDIS: [3.0], RABBITMQ: [2.0]}
    seen = Comparison("", "", [1.5], {row: dict(figures) for row in README_ROWS})
    assert "busy" in write_readme(seen, readme)
    seen.others = [0.0]
    del seen.rows["confirmed publish, 1 thread"][RABBITMQ]
    assert "not measured" in write_readme(seen, readme)
    assert readme.read_text() == README.read_text()
    seen.rows["confirmed publish, 1 thread"] = figures
    assert write_readme(seen, readme) == ""
    assert "| publish one by one (messages/s) | 1,000 | 2 | 3 | 4 |" in readme.read_text()


def test_readme_repeats_the_figures_of_the_benchmarks_page(tmp_path: Path) -> None:
    block = blocks.PAGE.read_text().partition(blocks.markers(BLOCK)[0])[2]
    table = block[block.index("\n|") + 1 :].partition("\n\n")[0]
    (_, *brokers), _, *rows = [line.strip("| ").split(" | ") for line in table.splitlines()]
    figures = {
        name: {
            broker: [float(cell.replace(",", ""))]
            for broker, cell in zip(brokers, cells, strict=True)
        }
        for name, *cells in rows
        if name in README_ROWS
    }
    readme = Path(shutil.copy(README, tmp_path))
    assert write_readme(Comparison("", "", [0.0], figures), readme) == ""
    assert readme.read_text() == README.read_text()


def test_slow_disk_report_shows_worst_queue() -> None:
    quick = slow_disk.Times([1.0, 2.0, 3.0], [2.0] * 50, [2.0] * 50)
    slow = slow_disk.Times([2.0], [500.0, 600.0, 900.0], [8.0])
    text = slow_disk.block(slow_disk.SlowDisk([quick, slow], [quick], slow, quick), "", "")
    assert "the slow node led | 2, 3 | 600, 900 | 8, 8 |" in text
    assert "at most 4.00 times" in text
    text = slow_disk.block(slow_disk.SlowDisk([quick], [quick], slow, slow), "", "")
    assert "at most 1.00 times" in text


def test_memory_report_shows_largest_node_and_growth_in_second_half_of_run() -> None:
    readings = [
        [Reading(50.0 + node * minute, 20.0, 10.0, 0, 1000 + node * minute, 0.0) for node in (0, 1)]
        for minute in range(61)
    ]
    text = memory.block(memory.MemoryRun(readings, 1000, 0.2), "", "")
    assert "| 10 | 60.0 | 10.0 | 50.0 | 20.0 |" in text and "| 60 | 110.0 |" in text
    assert "minute 30 to 60" in text and "+0.0, +30.0 MiB" in text and "+0.0%, +2.9%" in text


@pytest.mark.parametrize(
    ("words", "parts"),
    [
        ([], list(PARTS)),
        (["--skip", "memory"], ["comparison", "curves", "slow-disk", "crowd"]),
        (["--only", "Crowd, slow_disk"], ["slow-disk", "crowd"]),
    ],
)
def test_only_and_skip_options_select_benchmark_parts(words: list[str], parts: list[str]) -> None:
    assert arguments(words)[1] == parts


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["--skip", "hour"], "'hour' is not one of comparison,"),
        (["--only", "crowd", "--skip", "crowd"], "leave no part"),
        (["--minutes", "0"], "1 or more"),
        (["--page", str(README)], "lacks the lines <!-- curves"),
        (["--again", "--figures", "nowhere.json"], "no figures"),
    ],
)
def test_invalid_options_are_rejected_before_measuring(
    words: list[str], said: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit):
        arguments(words)
    assert said in capsys.readouterr().err


def test_reported_command_keeps_only_options_that_affect_results() -> None:
    assert command_of(["--skip", "memory", "--page=x.md"]) == "make bench-report"
    assert command_of(["--only", "crowd", "--clients", "9"]).endswith("comparison --clients 9")
