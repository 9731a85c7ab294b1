"""Tests for the output of `make bench-report`, using simple synthetic measurements."""

import re
from pathlib import Path
from xml.etree import ElementTree

import msgspec
import pytest

from benchmarks import blocks, goals, memory, production_report, slow_disk
from benchmarks.comparison import PARTS, arguments, command_of
from benchmarks.curves import CURVES
from benchmarks.figures import FSYNCS, ITERATIONS, SERVER_CPU, Comparison, SteadyLoad, Window
from benchmarks.page import (
    BLOCK,
    CURVES_BLOCK,
    STEADY_BLOCK,
    write,
    write_curves,
    write_steady,
)
from benchmarks.probed_node import Reading
from tests.support.cluster import ROOT

SVG = "{http://www.w3.org/2000/svg}"
OURS, SINGLE, RABBITMQ = "RaftMQ, 3 nodes", "RaftMQ, 1 node", "RabbitMQ 3.10.8, 3 nodes"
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


def window(ms: float, tasks: int = 100, **totals: float) -> Window:
    """Return a window in which `delay()` always takes `ms`, and tasks start 1 ms later."""
    names = {"cpu": SERVER_CPU, "iterations": ITERATIONS, "fsyncs": FSYNCS}
    spent = {names[name]: total for name, total in totals.items()}
    return Window([ms / 1e3] * tasks, [(ms + 1) / 1e3] * tasks, spent)


def steady_load() -> SteadyLoad:
    """Return three rounds. The last one of RaftMQ is slow, but has only 2% of its tasks."""
    ours = [window(4, 49, cpu=147, iterations=441, fsyncs=294)] * 2
    ours.append(window(40, 2, cpu=106, iterations=118, fsyncs=12))
    windows = {OURS: ours, RABBITMQ: [window(5, cpu=200)] * 3, "external": [window(2)] * 3}
    idle = {OURS: [0.01, 0.02, 0.06], RABBITMQ: [0.015] * 3}
    return SteadyLoad(5, list(windows), {20: windows}, idle, [0.1] * 3, [0.0] * 3)


def test_steady_block_pools_all_tasks_of_all_rounds(tmp_path: Path) -> None:
    page = page_with(tmp_path, STEADY_BLOCK)
    seen = Comparison("a command", "a machine", steady=steady_load())
    # `--again` renders what the run has saved.
    write_steady(msgspec.json.decode(msgspec.json.encode(seen), type=Comparison), page)
    text = page.read_text()
    assert text.splitlines()[4:-2] == [
        f"| Lower is better | {OURS} | {RABBITMQ} | external |",
        "|---|---|---|---|",
        "| 20 tasks/s: `delay()` p50, ms | 4.0 | 5.0 | 2.0 |",
        "| 20 tasks/s: `delay()` p99, ms | 40.0 | 5.0 | 2.0 |",
        "| 20 tasks/s: time to start p50, ms | 5.0 | 6.0 | 3.0 |",
        "| 20 tasks/s: time to start p99, ms | 41.0 | 6.0 | 3.0 |",
        "| 20 tasks/s: server CPU per task, ms | 4.0 | 2.0 | |",
        "| idle server CPU, % of a core | 3.0 | 1.5 | |",
    ]
    assert "100 tasks per broker, from 3 alternating rounds of 5 s" in text and "busy" not in text
    seen.steady.others = [1.5] * 3
    write_steady(seen, page)
    assert "machine was busy" in page.read_text()


def test_steady_summary_includes_internal_counters() -> None:
    text = production_report.summary(steady_load())
    assert "loop iterations per task | 10.0 |" in text and "fsyncs per task | 6.0 |" in text


def test_steady_ratios_are_above_one_where_first_broker_is_better() -> None:
    text = production_report.ratios(steady_load())
    assert "`delay()` p50, ms | 1.25x | 0.50x |" in text
    assert "server CPU per task, ms | 0.50x | |" in text and "fsyncs" not in text


def judged(seen: Comparison) -> dict[str, str]:
    """Return the outcome of each goal, by its name."""
    cells = (line.split("| ", 3) for line in goals.table(seen).splitlines()[2:])
    return {name.strip(): outcome for _, name, _, outcome in cells}


def test_steady_goals_are_judged_by_pooled_figures() -> None:
    steady = steady_load()
    for name, ms in ((SINGLE, 4), (QUICK_REDIS, 1), (REDIS, 3)):
        steady.brokers.append(name)
        steady.windows[20][name] = [window(ms)] * 3
    outcomes = judged(Comparison("", "", steady=steady))
    assert len(outcomes) == len(goals.STEADY_GOALS)
    assert outcomes["20 tasks/s: `delay()` p50"] == "1.25x | 0.12x, 1.25x | yes |"
    assert outcomes["20 tasks/s: `delay()` p99"] == "0.12x | 0.12x, 1.25x | no |"
    assert outcomes["20 tasks/s: server CPU per task"] == "0.50x | 0.04x, 0.67x | no |"
    assert outcomes["20 tasks/s: loop iterations per task"] == "10.0 | 59.0, 9.0 | yes |"
    assert outcomes["20 tasks/s: fsyncs per task"] == "6.0 | 6.0, 6.0 | no |"
    assert outcomes[f"20 tasks/s: `delay()` p50 ({SINGLE})"] == "0.75x | 0.75x, 0.75x | no |"
    assert outcomes["100 tasks/s: `delay()` p50"] == "not measured | | |"


def test_comparison_goals_are_judged_by_median_ratio() -> None:
    rows = {
        "Celery: tasks per second": {OURS: [140.0, 10.0, 300.0], RABBITMQ: [100.0, 10.0, 200.0]},
        "Celery: delay().get(), ms": {OURS: [5.0], RABBITMQ: [4.0]},
        "publish in batches of 100": {OURS: [150.0], REDIS: [1.0]},
    }
    outcomes = judged(Comparison("", "", rows=rows))
    assert len(outcomes) == len(goals.COMPARISON_GOALS)
    assert outcomes["Celery: tasks per second"] == "1.40x | 1.00x, 1.50x | yes |"
    assert outcomes["Celery: delay().get()"] == "0.80x | 0.80x, 0.80x | no |"
    assert outcomes["publish in batches of 100"] == "not measured | | |"


def tables_in(text):
    """Return the figures of each row by column, without remarks in parentheses."""
    rows = []
    for table in re.findall(r"(?m)(?:^\|.*\n)+", re.sub(r" \(.*?\)", "", text)):
        heads, _, *lines = [
            [cell.strip() for cell in line.split("|")[2:-1]] for line in table.splitlines()
        ]
        rows += [{pair for pair in zip(heads, line, strict=True) if pair[1]} for line in lines]
    return rows


def test_readme_repeats_the_figures_of_the_benchmarks_page():
    section = (ROOT / "README.md").read_text().split("## Performance")[1].split("\n## ")[0]
    rows, measured = tables_in(section), tables_in(blocks.PAGE.read_text())
    assert rows
    assert [row for row in rows if not any(row <= each for each in measured)] == []


def test_slow_disk_report_shows_worst_queue() -> None:
    quick = slow_disk.Times([1.0, 2.0, 3.0], [2.0] * 50, [2.0] * 50)
    slow = slow_disk.Times([2.0], [500.0, 600.0, 900.0], [8.0])
    text = slow_disk.report(slow_disk.SlowDisk([quick, slow], [quick], slow, quick), "", "")
    assert "the slow node led | 2, 3 | 600, 900 | 8, 8 |" in text
    assert "at most 4.00 times" in text
    text = slow_disk.report(slow_disk.SlowDisk([quick], [quick], slow, slow), "", "")
    assert "at most 1.00 times" in text
    text = slow_disk.block(slow_disk.SlowDisk([quick, slow], [quick], slow, slow), "", "")
    assert text.endswith("600, 900 | 8, 8 |\n| Publish to another queue | 2, 3 | 2, 2 | 2, 2 |")


def test_memory_report_shows_largest_node_and_growth_in_second_half_of_run() -> None:
    readings = [
        [Reading(50.0 + node * minute, 20.0, 10.0, 0, 1000 + node * minute, 0.0) for node in (0, 1)]
        for minute in range(61)
    ]
    text = memory.report(memory.MemoryRun(readings, 1000, 0.2), "", "")
    assert "| 12 | 62.0 | 20.0 |" in text and "| 60 | 110.0 |" in text
    assert "minute 30 to 60" in text and "+0.0, +30.0 MiB" in text
    text = memory.block(memory.MemoryRun(readings, 1000, 0.2), "", "")
    assert "50.0 MiB at the start, 80.0 MiB after 30 minutes and 110.0 MiB after 60." in text


@pytest.mark.parametrize(
    ("words", "parts"),
    [
        ([], list(PARTS)),
        (["--skip", "memory"], ["steady", "comparison", "curves", "slow-disk", "crowd"]),
        (["--only", "Crowd, slow_disk"], ["slow-disk", "crowd"]),
    ],
)
def test_only_and_skip_options_select_benchmark_parts(words: list[str], parts: list[str]) -> None:
    assert arguments(words)[1] == parts


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["--skip", "hour"], "'hour' is not one of steady,"),
        (["--only", "crowd", "--skip", "crowd"], "leave no part"),
        (["--minutes", "0"], "1 or more"),
        (["--steady-seconds", "0.5"], "1 or more"),
        (["--page", str(ROOT / "README.md")], "lacks the lines <!-- steady"),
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
