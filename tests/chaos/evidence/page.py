"""Generates docs/internals/fault-injection.md from the results of the workloads."""

import os
from itertools import groupby
from pathlib import Path
from textwrap import shorten

from broker.version import NUMBER
from tests.chaos.evidence.workloads import FEATURES, WORKFLOWS, Results
from tests.support.cluster import ROOT

DEFAULT_PATH = ROOT / "docs" / "internals" / "fault-injection.md"
DEFAULT_HISTORY_FOLDER = ROOT / "docs" / "evidence"
HISTORY = "cache-key.edn"
"""File name of the sample history."""

VIOLATION_LENGTH_MAX = 150
"""Maximum length of a violation on the page. The output of the run has the full text."""

PAGE = Path(__file__).with_name("template.md").read_text()


def write(path: Path, found: dict[str, Results]) -> None:
    """Write the page and a sample history.

    For a page outside the manual, the history goes into a directory named after the page.
    """
    folder = DEFAULT_HISTORY_FOLDER if path.resolve() == DEFAULT_PATH else path.with_suffix("")
    folder.mkdir(parents=True, exist_ok=True)
    history = next(iter(found["cache"].histories.values()), "")
    (folder / HISTORY).write_text(history)
    link = Path(os.path.relpath(folder / HISTORY, path.parent)).as_posix()
    path.write_text(page(found, operations=history.count(":type :invoke"), history_link=link))


def page(found: dict[str, Results], operations: int, history_link: str = HISTORY) -> str:
    """Return the text of the page. `operations` is the number of calls in the sample history."""
    real = Results()
    for name, each in found.items():
        if name != "simulation":
            real.add(each)
    simulated = found["simulation"]
    violations = sum(len(each.violations) for each in found.values())
    return PAGE.format(
        version=NUMBER.removesuffix(".dev"),
        seconds=duration(real.seconds),
        violations=f"{violations or 'no'} violation{'' if violations == 1 else 's'}",
        kinds="\n".join(_row(name, each) for name, each in found.items()),
        remarks=_remarks(found),
        faults="\n".join(f"| {fault} | {times:,} |" for fault, times in real.faults.most_common()),
        simulated=f"{simulated.faults.total():,}",
        real_seeds=_seeds(list(set(real.seeds))),
        simulated_seeds=_seeds(simulated.seeds),
        example=f"{simulated.seeds[0]} --level cluster",
        history=HISTORY,
        history_link=history_link,
        operations=f"{operations:,}",
    )


def duration(seconds: float) -> str:
    """Format a duration, as in 90 seconds, 45 minutes, 8.0 hours."""
    minutes = seconds / 60
    if minutes < 2:
        return f"{seconds:.0f} seconds"
    return f"{minutes:.0f} minutes" if minutes < 120 else f"{minutes / 60:.1f} hours"


def _row(name: str, found: Results) -> str:
    time = duration(found.seconds) + (" (simulated)" if name == "simulation" else "")
    what = "workflows" if name == WORKFLOWS else "tasks" if name.startswith("Celery") else "calls"
    return f"| {name} | {time} | {found.checked:,} {what} | {len(found.violations):,} |"


def _remarks(found: dict[str, Results]) -> str:
    tasks, locks, resumable = found["Celery tasks"], found["locks"], found[FEATURES].resumable
    text = (
        f"In the first workload, {tasks.repeated:,} tasks were redelivered and ran again, "
        f"and {tasks.unconfirmed:,} calls to `delay()` raised an error. "
        f"In the Celery features, {resumable['tasks']:,} resumable tasks continued from a "
        f"task checkpoint {resumable['resumptions']:,} times and repeated "
        f"{resumable['repeated items']:,} items. A full cluster rejected checkpoints of "
        f"{resumable['denied a checkpoint']:,} of these tasks."
    )
    if locks.undecided:
        text += f" Locks whose linearizability check was inconclusive: {locks.undecided:,}."
    violations = [violation for each in found.values() for violation in each.violations]
    if violations:
        text += "\n\nViolations:\n"
    return text + "".join(f"\n- {shorten(each, VIOLATION_LENGTH_MAX)}" for each in violations)


def _seeds(numbers: list[int]) -> str:
    return f"seed{'s' if len(numbers) > 1 else ''} {_ranges(numbers)}"


def _ranges(numbers: list[int]) -> str:
    """Format numbers as ranges, as in "1-3, 7"."""
    parts = []
    for _, group in groupby(enumerate(sorted(numbers)), lambda each: each[1] - each[0]):
        run = [number for _, number in group]
        parts.append(str(run[0]) if len(run) == 1 else f"{run[0]}-{run[-1]}")
    return ", ".join(parts)
