"""Tests that all views of a random workflow agree with each other, and with what a retry does."""

import re
import time
from collections import Counter
from datetime import UTC, datetime
from random import Random
from uuid import uuid4

import pytest
from celery import chain, chord, group

from broker.actions.tasks.list_workflows import ListWorkflows
from broker.actions.tasks.retry_many import RunAgain
from broker.actions.tasks.schedule.outcomes import OutcomeReader
from broker.actions.tasks.schedule.views import JobRun, RunState
from broker.actions.tasks.show_timeline import ShowStages, ShowTimeline
from broker.wire.task_ends import CHORD_ERROR
from broker.wire.tasks import TaskFilter
from tests.kombu_transport.shop import Shop
from tests.support.cluster import eventually
from tests.support.entry_points import entry_points_installed

pytestmark = pytest.mark.slow

BATCH = 10
STEPS_MAX = 16


class RandomWorkflow:
    """A workflow whose broken steps fail until the file `fixed` exists."""

    def __init__(self, shop, seed, fixed):
        self.shop, self.seed, self.fixed, self.source = shop, seed, fixed, Random(seed)
        self.broken = []
        while not self.broken or self.size > STEPS_MAX:
            self.size, self.broken = 0, []
            canvas, self.text = self.source.choice([self.chain, self.chord, self.group])(2)
        self.is_job, self.sent_ms = bool(seed % 2), int(time.time() * 1000)
        self.id = (shop.step("send", canvas) if self.is_job else canvas).apply_async().id

    def __repr__(self):
        return f"seed {self.seed}: {'job: ' * self.is_job}{self.text}"

    def step(self, _=0):
        self.size += 1
        label = [self.seed, self.size]  # the history shows integers
        if self.source.random() < 0.75:
            return self.shop.step("parse", label=label), "ok"
        self.broken.append(label)
        step = self.shop.step("fetch", label=label, fixed=str(self.fixed))
        if self.source.random() < 0.7:
            return step, "BAD"
        return step.on_error(self.shop.step("notify", how="fail")), "BAD/errback"

    def sender(self, depth):
        canvas, text = self.any(depth, self.chain, self.chord, self.group)
        return self.shop.step("nightly", canvas), f"delay({text})"

    def replaced(self, depth):
        canvas, text = self.any(min(depth, 1), self.step, self.chain, self.group)
        return self.shop.step("replace", canvas), f"replace({text})"

    def any(self, depth, *kinds):
        kinds = (self.step, self.step, self.sender, self.replaced, *kinds)
        return self.source.choice(kinds)(depth - 1) if depth > 0 else self.step()

    def several(self, depth, *kinds):
        parts = [self.any(depth, *kinds) for _ in range(self.source.randint(2, 3))]
        return zip(*parts, strict=True)

    def chain(self, depth):
        parts, texts = self.several(depth, self.group, self.group, self.chord)
        if [type(each) for each in parts] == [group] * 3:  # Celery sends the last one repeatedly
            self.size += STEPS_MAX
        return chain(*parts), f"({' | '.join(texts)})"

    def group(self, depth):
        parts, texts = self.several(depth, self.chain, self.chord)
        return group(parts, app=self.shop.app), f"[{', '.join(texts)}]"

    def chord(self, depth):
        (header, text), (body, then) = self.group(depth), self.any(depth, self.chain)
        return chord(header, body, app=self.shop.app), f"{{{text} > {then}}}"

    def runs(self):
        runs = self.shop.client.tasks.runs(TaskFilter(since_ms=self.sent_ms))
        steps = [run for run in runs if run.task in ("shop.fetch", "shop.parse")]
        labeled = ((re.search(rf"label\W+{self.seed}, (\d+)", e.arguments), e) for e in steps)
        return [(int(label[1]), run) for label, run in labeled if label]

    def views(self, listed):
        """Return whether each view shows a failure, and the stages."""
        client, ids = self.shop.client, {run.task_id for _, run in self.runs()}
        stages = ShowStages(self.id).act(client)
        found = {"stages": stages.state != "success", "list": not ids.isdisjoint(listed)}
        if self.is_job:
            found["job"] = self.job_state() is not RunState.FINISHED
        return found, stages

    def job_state(self):
        job = JobRun(self.id, self.sent_ms, RunState.UNKNOWN)
        return OutcomeReader(self.shop.client, time.monotonic() + 20)._check([job])[0].state


class InterruptedWorkflow(RandomWorkflow):
    """A job with broken steps, and one step that raises `Ignore`, is revoked or has expired."""

    def __init__(self, shop, seed, fixed):
        self.how = ("ignore", "revoked", "expired")[seed % 3]
        self.interrupted_at = 1 + seed // 3 % 4
        super().__init__(shop, 2 * seed + 1001, fixed)

    def step(self, _=0):
        if self.size + 1 != self.interrupted_at:
            return super().step()
        self.size += 1
        step = self.shop.step("report", how=self.how, label=[self.seed, 0])
        if self.how == "expired":
            step.set(expires=datetime(2000, 1, 1, tzinfo=UTC))
        elif self.how == "revoked":
            step.set(task_id=str(uuid4()))
            self.shop.app.control.revoke(step.id)
        return step, self.how.upper()

    def all_runs(self):
        return list(self.shop.client.tasks.runs(TaskFilter(root_id=self.id)))

    def is_interrupted(self):
        runs = (run for run in self.all_runs() if run.task == "shop.report")
        return any(run.state in ("ignored", "revoked") for run in runs)


def wait_until_idle(shop):
    def snapshot():
        states = ("ready", "checked_out")
        is_busy = any(shop.client.browse("celery", each).messages for each in states)
        return is_busy, next(iter(shop.client.tasks.runs()), None)

    def is_idle():
        before = snapshot()
        time.sleep(0.2)
        return not before[0] and snapshot() == before

    eventually(is_idle, 60, "the worker to finish")


def listed_steps(shop, since_ms):
    found = ListWorkflows(limit=200, state="failed", since=str(since_ms)).act(shop.client)
    assert not found.gaps
    return [each.step for each in found.failed]


@pytest.fixture(scope="module")
def shop(single, tmp_path_factory):
    with (
        entry_points_installed(tmp_path_factory.mktemp("installed")),
        Shop(single, tmp_path_factory.mktemp("shop"), acks_late=True) as shop,
    ):
        yield shop


@pytest.mark.parametrize(
    "first", [0, *(pytest.param(n, marks=pytest.mark.long) for n in range(BATCH, 200, BATCH))]
)
def test_views_and_retry_prediction_agree(shop, tmp_path, first):
    fixed, client, problems = tmp_path / "fixed", shop.client, []
    workflows = [RandomWorkflow(shop, seed, fixed) for seed in range(first, first + BATCH)]
    wait_until_idle(shop)
    listed = [each.task_id for each in listed_steps(shop, workflows[0].sent_ms)]
    for each in workflows:
        found, stages = each.views(listed)
        failed = {run.task_id for _, run in each.runs() if run.state == "failure"}
        each.plan = plan = RunAgain(workflow=each.id, skip_errbacks=False, dry_run=True).act(client)
        rests = [ShowTimeline(id).act(client).remainder for id in failed]
        found["steps"] = {task.task_id for task in plan.tasks} == failed
        found["count"] = stages.failed_steps == len(failed)
        found["timeline"] = bool(plan.effects.warnings) or all(
            rest.retry_continues is not False for rest in rests if rest
        )
        found["no repeats"] = not plan.effects.repeated_steps
        if not all(found.values()):
            problems.append(f"{each}: {[k for k in found if not found[k]]} {stages.sentence}")
    fixed.touch()
    for each in workflows:
        RunAgain(workflow=each.id, skip_errbacks=False).act(client)
    wait_until_idle(shop)
    after = listed_steps(shop, workflows[0].sent_ms)
    for each in workflows:
        found, stages = each.views([step.task_id for step in after])
        successes = Counter(number for number, run in each.runs() if run.state == "success")
        is_complete = successes == Counter(range(1, each.size + 1))
        found["prediction"] = bool(warnings := each.plan.effects.warnings)
        if not is_complete:
            del found["list"]
        if set(found.values()) != {not is_complete}:
            problems.append(f"{each}: {is_complete=} {found} {stages.sentence} {warnings}")
    assert not problems, "\n".join(problems)


@pytest.mark.parametrize(
    "first", [0, *(pytest.param(n, marks=pytest.mark.long) for n in range(BATCH, 90, BATCH))]
)
def test_views_agree_after_ignore_revocation_or_expiry(shop, tmp_path, first):
    fixed, client, problems = tmp_path / "fixed", shop.client, []
    workflows = [InterruptedWorkflow(shop, seed, fixed) for seed in range(first, first + BATCH)]
    wait_until_idle(shop)
    was_interrupted = [each.is_interrupted() for each in workflows]
    fixed.touch()
    retries = [RunAgain(workflow=each.id, skip_errbacks=False).act(client) for each in workflows]
    wait_until_idle(shop)
    listed = ListWorkflows(limit=200).act(client)
    failed_ids, open_ids = ({e.id for e in some} for some in (listed.failed, listed.workflows))
    for each, retry, is_known in zip(workflows, retries, was_interrupted, strict=True):
        stages = ShowStages(each.id).act(client)
        is_stopped = stages.state == "stopped"
        if not each.is_interrupted():
            states = ["success"]
        elif each.how == "ignore":  # only a chord keeps waiting for it
            states = ["success", "ended_early", "stopped"]
        else:
            states = ["stopped"]
        job, warnings, runs = each.job_state(), retry.effects.warnings, each.all_runs()
        # A revocation is no accident, but the chord that it breaks has failed.
        last_errors = {run.task_id: run.error for run in reversed(runs)}.values()
        is_canceled = each.how == "revoked" and CHORD_ERROR not in last_errors
        outcome = RunState.CANCELED if is_canceled else RunState.FAILED
        is_waiting = each.how == "ignore" and any(run.group_id in open_ids for run in runs)
        found = {
            "stages": stages.state in states,
            "job": job is (outcome if is_stopped else RunState.FINISHED),
            "list": (each.id in failed_ids or is_waiting) == (job is RunState.FAILED),
            "prediction": bool(warnings) == is_stopped or (is_stopped and not is_known),
        }
        if not all(found.values()):
            failed = [name for name in found if not found[name]]
            problems.append(f"{each}: {failed} {stages.sentence} {job} {warnings}")
    assert not problems, "\n".join(problems)
