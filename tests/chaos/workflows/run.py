"""Sends the workflows of each seed, judges them, retries their kept tasks, and resends some."""

import itertools
import time
from collections import Counter
from collections.abc import Callable
from contextlib import nullcontext
from copy import deepcopy
from dataclasses import dataclass, field, replace
from pathlib import Path
from random import Random

from tests.chaos.report import counts
from tests.chaos.workflows.deployment import Deployment
from tests.chaos.workflows.faults import Faults
from tests.chaos.workflows.generator import generate
from tests.chaos.workflows.history import Event, EventLog, Fault, History, Loss, Run
from tests.chaos.workflows.judge import judge, judge_after_retries
from tests.chaos.workflows.losses import Losses
from tests.chaos.workflows.model import Violation
from tests.chaos.workflows.options import Options
from tests.chaos.workflows.owners import Owner
from tests.chaos.workflows.plan import Node, describe, has_chord
from tests.chaos.workflows.resends import Sender
from tests.chaos.workflows.settings import GATE, round_folder
from tests.kombu_transport.lifecycle.backends import postgresql
from tests.support.cluster import eventually

POLL_S = 0.02
QUIET_S = 1.0
HANG_S = 30.0
"""The time without any event after which an unfinished workflow counts as hung."""
ROUND_S_PER_WORKFLOW = 10.0
"""Ends a round whose tasks are redelivered forever."""
FAILURES_SHOWN = 10

Judge = Callable[[Node, History], list[Violation]]


@dataclass
class WorkflowReport:
    """The results of a run, which passed if `violations` is empty."""

    seeds: list[int] = field(default_factory=list)
    work: Counter[str] = field(default_factory=Counter)
    faults: Counter[str] = field(default_factory=Counter)
    points: Counter[str] = field(default_factory=Counter)
    states: Counter[str] = field(default_factory=Counter)  #: the last one of each watch
    problems: Counter[str] = field(default_factory=Counter)
    violations: list[str] = field(default_factory=list)  #: one text for each failed workflow

    def lines(self) -> list[str]:
        return [
            *self.violations[:FAILURES_SHOWN],
            f"seeds {self.seeds[0]} to {self.seeds[-1]}: {counts(self.work)}",
            f"  faults      {counts(self.faults)}",
            f"  crashes     {counts(self.points)}",
            f"  watches     {counts(self.states)}",
            f"  violations  {len(self.violations)}: {counts(self.problems)}",
        ]


def run(directory: Path, options: Options, seconds: float = 0) -> WorkflowReport:
    """Run the seed of `options`, and start the following ones for `seconds`."""
    report, deadline = WorkflowReport(), time.monotonic() + seconds
    directory.mkdir(parents=True, exist_ok=True)
    with postgresql(directory) if options.backend == "django" else nullcontext() as database:
        for seed in itertools.count(options.seed):
            (folder := directory / f"seed-{seed}").mkdir()
            _run_seed(folder, replace(options, seed=seed), database, report)
            if time.monotonic() > deadline:
                break
    return report


def _run_seed(folder: Path, options: Options, database, report: WorkflowReport) -> None:
    numbers = range(options.workflows) if options.only is None else [options.only]
    kinds, fans_out = options.fault_kinds, bool(options.slots)
    workflows = [
        generate(options.seed, number, kinds, fans_out=fans_out, cancels=options.cancels)
        for number in numbers
    ]
    report.seeds.append(options.seed)
    with Deployment(folder, options) as site:
        site.start(workflows, database)
        senders = [Sender(site, workflow) for workflow in workflows]
        first = _Round(site, options, 1, report)
        for sender in senders:
            sender.send()
            first.watch(sender)
        if options.slots:
            first.fill_slots(options.slots)
        passed = first.finish(dict.fromkeys(senders))
        if resent := {sender: each for sender, each in passed.items() if sender.can_resend(each)}:
            second = _Round(site, options, 2, report)
            for sender, history in resent.items():
                sender.resend(history)
            second.finish(resent)
        report.violations += [f"{options.command()}: {text}" for text in site.crashes]


class _Round:
    def __init__(
        self, site: Deployment, options: Options, number: int, report: WorkflowReport
    ) -> None:
        self._site, self._options, self._number, self._report = site, options, number, report
        (folder := round_folder(site.folder, number)).mkdir()
        self._log, self._events = EventLog(folder), list[Event]()
        self._losses = Losses(site)
        self._owners: dict[int, Owner] = {}  #: by the number of the workflow
        self._faults = Faults(
            site, self._log, options.fault_kinds, Random(f"{options.seed} {number}")
        )

    def watch(self, sender: Sender) -> None:
        if self._site.cluster:
            self._owners[sender.workflow.number] = Owner(self._site, sender)

    def fill_slots(self, slots: int) -> None:
        """Wait until a task runs in every slot, and let them all continue with the first fault."""

        def is_full() -> bool:
            self._events += self._log.read_new()
            return sum(isinstance(event, Run) for event in self._events) == slots

        eventually(is_full, HANG_S, f"{slots} tasks to run concurrently")
        (self._site.folder / GATE).unlink()
        self._faults.react(self._events)

    def finish(self, earlier: dict[Sender, History | None]) -> dict[Sender, History]:
        """Wait for the workflows and report their violations. Return the histories without any."""
        self._report.work["resends" if self._number > 1 else "workflows"] += len(earlier)
        passed = self._judge_when_settled(earlier, judge)
        if self._number == 1 and any(each.losses for each in passed.values()):
            passed = self._judge_when_settled(
                dict.fromkeys(passed), self._judge_retried, retries=True
            )
            self._report.work["retried workflows"] += sum(bool(h.losses) for h in passed.values())
        for loss in self._losses.read(self._events):
            self._report.work["retried tasks" if loss.is_retried else "kept tasks"] += 1
        self._losses.clear()
        self._count()
        return passed

    def _judge_retried(self, root: Node, history: History) -> list[Violation]:
        """Django's result backend cannot repair a failed chord."""
        can_complete = self._options.backend != "django" or not has_chord(root)
        history = replace(history, watch=None)  # it has ended with the failure
        return judge_after_retries(root, history, can_complete=can_complete)

    def _judge_when_settled(
        self, earlier: dict[Sender, History | None], judge: Judge, *, retries: bool = False
    ) -> dict[Sender, History]:
        last_event = time.monotonic()
        deadline = last_event + HANG_S + ROUND_S_PER_WORKFLOW * max(len(earlier), 10)
        while True:
            last_event = self._wait_until_quiet(deadline) or last_event
            is_final = time.monotonic() > min(last_event + HANG_S, deadline)
            is_drained = self._site.is_drained()
            if not (is_drained or is_final):
                continue
            losses = self._losses.read(self._events)
            if retries and not is_final and self._losses.retry():
                last_event = time.monotonic()
                continue
            histories = {each: self._history(each, old, losses) for each, old in earlier.items()}
            verdicts = {each: self._judge(judge, each, seen) for each, seen in histories.items()}
            may_change = any(each.is_omission for found in verdicts.values() for each in found)
            if is_final or not (may_change or self._poll()):
                break
        if not is_drained:
            self._site.log_stacks()
            self._report.violations.append(f"{self._options.command()}: the queues never drained")
        for sender, found in verdicts.items():
            if found:
                self._describe_failure(sender, histories[sender], found)
        return {sender: histories[sender] for sender, found in verdicts.items() if not found}

    def _poll(self) -> bool:
        """Read the new events and cause faults. Return whether anything is happening."""
        self._events += (events := self._log.read_new())
        for run in (event for event in events if isinstance(event, Run)):
            if owner := self._owners.get(int(run.step.partition(".")[0])):
                owner.count_runs(1)
        self._faults.react(events)
        return bool(events) or not self._faults.is_idle

    def _wait_until_quiet(self, deadline: float) -> float | None:
        """Return the time of the last event, if there was one."""
        began, last_event = time.monotonic(), None
        while time.monotonic() < min((last_event or began) + QUIET_S, deadline):
            if self._poll():
                last_event = time.monotonic()
            time.sleep(POLL_S)
        return last_event

    def _history(self, sender: Sender, earlier: History | None, losses: list[Loss]) -> History:
        history = History.of(sender.workflow.number, self._events, losses)
        history.result, history.earlier_states = sender.result, earlier.states if earlier else {}
        history.has_results = self._options.results == "stored"
        if owner := self._owners.get(sender.workflow.number):
            history.watch, history.cancel = deepcopy((owner.watch, owner.cancel))
            if history.disturbed_replacements() and not self._options.old_workers:
                history.watch.settled = owner.status()
        own_ids = {each.task_id for each in (*history.runs, *history.losses) if each.task_id}
        for task_id in {*history.result_ids, *own_ids}:
            meta = self._site.app.backend.get_task_meta(task_id, cache=False)
            history.states[task_id] = meta["status"], meta["result"]
        return history

    def _judge(self, judge: Judge, sender: Sender, history: History) -> list[Violation]:
        found = judge(sender.root, history)
        return [each for each in found if each.is_omission or not self._options.old_workers]

    def _count(self) -> None:
        for owner in self._owners.values():
            for last in owner.watch.statuses[-1:]:
                self._report.states[last.state] += 1
        for event in self._events:
            if isinstance(event, Run):
                self._report.work["runs"] += 1
            elif isinstance(event, Fault):
                self._report.faults[event.kind.value] += 1
                self._report.points.update([event.point] if event.point else [])

    def _describe_failure(self, sender: Sender, history: History, found: list[Violation]) -> None:
        options, workflow = self._options, sender.workflow
        resend = f", after the resend ({workflow.resend.value})" if self._number > 1 else ""
        lines = [
            *(f"{each.problem.value}: {each.text}" for each in found),
            *("", *describe(workflow.root), "", *history.timeline(), ""),
            f"{options.command()}  # add --only {workflow.number} to leave out the others",
        ]
        title = f"seed {options.seed}, workflow {workflow.number}{resend}:"
        self._report.violations.append("\n    ".join([title, *lines]) + "\n")
        self._report.problems.update({each.problem.value for each in found})
