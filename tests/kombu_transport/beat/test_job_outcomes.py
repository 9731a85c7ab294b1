"""Tests of the warnings about failed jobs and of the list of failed workflows, with a worker."""

import json
import time
from contextlib import closing

import pytest
from celery import chain, chord, group
from celery.schedules import crontab
from click.testing import CliRunner

from broker.actions.tasks.list_schedules import ListSchedule, ListScheduleWarnings
from broker.actions.tasks.list_workflows import ListWorkflows
from broker.actions.tasks.retry import Again, retry_task
from broker.actions.tasks.retry_many import RunAgain
from broker.actions.tasks.schedule_entries import PauseEntry, RunEntry
from broker.cli import cli
from broker.tasks.workflow_list import outcomes, unfinished
from kombu_transport.beat import RaftMQScheduler
from tests.kombu_transport.shop import Shop
from tests.support.cluster import eventually
from tests.support.entry_points import entry_points_installed

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def shop(single, tmp_path_factory):
    with (
        entry_points_installed(tmp_path_factory.mktemp("installed")),
        Shop(single, tmp_path_factory.mktemp("shop")) as shop,
    ):
        yield shop


class Job:
    """A `beat_schedule` entry whose task sends a workflow."""

    def __init__(self, shop, name, workflow, schedule=None, **options):
        self.client, self.name = shop.client, name
        entry = {"task": "shop.send", "args": [workflow], "options": options}
        yearly = crontab("0", "3", "*", "29", "2")
        shop.app.conf.beat_schedule = {name: {**entry, "schedule": schedule or yearly}}
        self.scheduler = RaftMQScheduler(app=shop.app)
        self.scheduler.tick()

    def close(self):
        self.scheduler.close()

    def run(self, *states):
        RunEntry(self.name).act(self.client)
        count = len(states)
        eventually(lambda: self.scheduler.tick() and len(self.runs()) == count, 20, "the run")
        self.wait_for(*states)

    def runs(self):
        return ListSchedule(prefix=self.name).act(self.client).entries[0].runs

    def wait_for(self, *states):
        eventually(lambda: tuple(run.state for run in self.runs()) == states, 20, str(states))

    def warnings(self):
        return ListScheduleWarnings().act(self.client)


def failed_ids(shop):
    return [each.id for each in ListWorkflows().act(shop.client).failed]


@pytest.mark.parametrize("force", [False, True])
def test_failed_chord_warns_until_its_part_is_retried(shop, single, tmp_path, force):
    fixed = tmp_path / "fixed"
    workflow = chord([shop.part(), shop.part(fixed=str(fixed))], shop.total(), app=shop.app)
    with closing(Job(shop, tmp_path.name, workflow)) as job:
        job.run("failed")
        eventually(lambda: job.runs()[0].failure.task == "shop.part", 20, "the part")
        (warning,) = job.warnings()
        assert warning.text.endswith("ago in shop.part: KeyError.")
        listed = CliRunner().invoke(cli, ["schedule", "list", "--url", shop.url]).stdout
        assert "failed in shop.part: KeyError" in listed and "succeeded" not in listed
        newest = ListWorkflows().act(shop.client).failed[0]
        assert (newest.name, newest.step.task_id) == ("shop.total", warning.step_id)
        if not force:  # once, because the node shares its response for some seconds
            doctor = CliRunner().invoke(cli, ["doctor", "--json", "--url", single.url])
            links = [each["link"] for each in json.loads(doctor.stdout)["findings"]]
            assert f"/tasks/{warning.step_id}/story?vhost={shop.vhost}" in links

        again = retry_task(shop.client, warning.step_id, Again(force=force), "test").task_id
        eventually(lambda: [e.step_id for e in job.warnings()] == [again], 20, "the second failure")
        fixed.touch()
        retry_task(shop.client, again, Again(force=force), "test")
        job.wait_for("finished")
        assert job.warnings() == [] and newest.id not in failed_ids(shop)


@pytest.mark.parametrize("scanned", [2000, 0], ids=["short queues", "backlog"])
def test_warning_lasts_until_the_whole_next_run_has_finished(shop, tmp_path, monkeypatch, scanned):
    monkeypatch.setattr(unfinished, "SCANNED_MAX", scanned)
    fixed, gate = tmp_path / "fixed", tmp_path / "gate"
    gate.touch()
    workflow = shop.part(gate=str(gate), fixed=str(fixed))
    with closing(Job(shop, tmp_path.name, workflow)) as job:
        job.run("failed")
        gate.rename(fixed)
        job.run("unfinished", "failed")
        shop.app.AsyncResult(job.runs()[0].task_id).get(20)
        assert len(job.warnings()) == 1
        gate.touch()
        job.wait_for("finished", "failed")
        assert job.warnings() == []


def test_warning_names_the_step_instead_of_its_failed_errback(shop):
    errback = shop.app.signature("shop.total", (None,), immutable=True, countdown=0.2)
    with closing(Job(shop, "errback", shop.part(how="fail").on_error(errback))) as job:
        job.run("failed")
        eventually(lambda: any(e.error == "TypeError" for e in shop.client.tasks.runs()), 20, "it")
        assert job.warnings()[0].text.endswith("in shop.part: KeyError.")


@pytest.mark.parametrize(
    ("how", "state"), [("purge_queue", "failed"), ("delete_queue", "failed"), ("", "canceled")]
)
def test_job_that_loses_a_step_has_not_finished(shop, tmp_path, how, state):
    name = tmp_path.name
    workflow = chain(shop.part(name).set(task_id=name), shop.part())
    with closing(Job(shop, name, workflow)) as job:
        job.run("unfinished")
        eventually(lambda: shop.client.find_tasks([name])[name], 20, "the step")
        (getattr(shop.client, how) if how else shop.app.control.revoke)(name)
        job.wait_for(state)
        assert (job.runs()[0].task_id in failed_ids(shop)) == (state == "failed")


def test_ignore_fails_a_chord_but_finishes_a_chain_or_a_replacement(shop):
    replaced = shop.app.signature("shop.replace", (shop.part(),))
    for name, state, workflow in (
        ("part", "failed", chord([shop.part(how="ignore")], shop.total(), app=shop.app)),
        ("step", "finished", chain(shop.part(how="ignore"), shop.part())),
        ("replaced", "finished", chord([shop.part(), replaced], shop.total(), app=shop.app)),
    ):
        with closing(Job(shop, f"ignore {name}", workflow)) as job:
            job.run(state)


def test_long_search_of_failures_ends_with_the_same_verdict(shop, tmp_path, monkeypatch):
    monkeypatch.setattr(outcomes, "PAGE", 2)
    monkeypatch.setattr(outcomes, "STOPPED_MAX", 3)
    fixed = tmp_path / "fixed"
    parts = [shop.part(fixed=str(fixed)) for _ in range(6)]
    with closing(Job(shop, "many", group(parts, app=shop.app))) as job:
        job.run("failed")
        id = job.runs()[0].task_id
        shop.stages(id, lambda found: found.failed_steps == 6)
        job.wait_for("failed")
        fixed.touch()
        RunAgain(workflow=id).act(shop.client)
        job.wait_for("finished")


def test_stored_failure_reaches_the_history_from_a_pool_process(shop):
    with closing(Job(shop, "stored", shop.part(how="store"))) as job:
        job.run("failed")
        assert job.warnings()[0].text.endswith("in shop.part: KeyError.")


def test_warning_stays_if_a_retry_cannot_complete_the_chord(shop, tmp_path):
    fixed, body = tmp_path / "fixed", shop.total().set(task_id="unrepaired")
    revoked = shop.part("unconsumed").set(task_id="withdrawn")
    workflow = chord([revoked, shop.part(fixed=str(fixed))], body, app=shop.app)
    with closing(Job(shop, "unrepaired", workflow)) as job:
        job.run("failed")
        shop.app.control.revoke("withdrawn")
        shop.app.control.add_consumer("unconsumed")
        eventually(shop.app.AsyncResult("unrepaired").failed, 20, "the chord to fail")
        fixed.touch()
        retry_task(shop.client, job.warnings()[0].step_id, Again(), "test")
        eventually(lambda: [e.step_id for e in job.warnings()] == ["unrepaired"], 20, "the body")


def test_failed_job_is_muted_by_its_entry(shop):
    def run(*words):
        done = CliRunner().invoke(cli, [*words, "--url", shop.url])
        return f"{done.output}{done.exception}"

    mute = ("warning", "mute", "failed_schedules", "1h")
    with closing(Job(shop, "books", shop.part(how="fail"))) as job:
        job.run("failed")
        assert "only by entry" in run(*mute, "--task", "part")
        assert "did you mean 'books'?" in run(*mute, "--entry", "book")
        assert "warning: The scheduled job 'books'" in run("doctor")
        assert "other entries" in run(*mute, "--entry", "books")
        assert "warning: The scheduled job 'books'" not in run("doctor")
        assert "unmuted" in run("warning", "unmute", "failed_schedules", "--entry", "books")


def test_revoked_forced_retry_is_no_repair(shop):
    with closing(Job(shop, "forced", shop.part(how="fail"))) as job:
        job.run("failed")
        shop.client.declare_queue("idle")
        step = job.runs()[0].failure.task_id
        id = retry_task(shop.client, step, Again(queue="idle", force=True), "test").task_id
        shop.app.control.revoke(id)
        eventually(lambda: id in {e.task_id for e in shop.client.tasks.runs()}, 20, "its record")
        assert [each.step_id for each in job.warnings()] == [step]


def test_frequent_job_warns_at_its_third_failure_unless_paused(shop, tmp_path):
    with closing(Job(shop, tmp_path.name, shop.part(how="fail"), 0.2)) as job:
        for count in (1, 2, 3):
            while job.scheduler.schedule[job.name].total_run_count < count:
                time.sleep(job.scheduler.tick())
            job.wait_for(*["failed"] * count)
            assert len(job.warnings()) == (count == 3)
        PauseEntry(job.name).act(shop.client)
        assert job.warnings() == []


def test_job_warns_while_its_runs_do_not_finish(shop, tmp_path):
    with closing(Job(shop, tmp_path.name, shop.part(), 0.1, queue=tmp_path.name)) as job:
        for count in (3, 4):
            while job.scheduler.schedule[job.name].total_run_count < count:
                time.sleep(job.scheduler.tick())
            job.wait_for(*["unfinished"] * count)
            eventually(lambda n=count: len(job.warnings()) == (n == 4), 20, "the warning")
        (warning,) = job.warnings()
        assert "is not finishing" in warning.text and warning.step_id == job.runs()[-1].task_id
        shop.app.control.add_consumer(tmp_path.name)
        job.wait_for(*["finished"] * 4)
        assert job.warnings() == []


def test_expired_job_warns_but_revoked_job_does_not(shop, tmp_path):
    with closing(Job(shop, "expires", shop.part(), countdown=0.3, expires=0.1)) as job:
        job.run("failed")
        assert job.warnings()[0].text.endswith("in shop.send: expired.")
    with closing(Job(shop, "revoked", shop.part(), countdown=60)) as job:
        job.run("unfinished")
        shop.app.control.revoke(job.runs()[0].task_id)
        job.wait_for("canceled")
        assert job.warnings() == []


def test_job_that_cannot_be_sent_warns(shop):
    with closing(Job(shop, "unsent", object(), 0.05)) as job:
        while job.scheduler.schedule[job.name].total_run_count < 5:
            time.sleep(job.scheduler.tick())
        job.wait_for(*["not_sent"] * 5)
        assert "could not be sent" in job.warnings()[0].text


@pytest.mark.parametrize(
    ("shape", "failures", "rows"),
    [("single", 1, 0), ("chain", 1, 1), ("group", 2, 1), ("chord", 3, 1), ("chains", 3, 1)],
)
def test_failed_workflow_is_listed_once_until_repaired(shop, tmp_path, shape, failures, rows):
    def part():
        return shop.part(fixed=str(tmp_path / "fixed"))

    def failed_runs():
        return {run for run in shop.client.tasks.runs() if run.state == "failure"}

    chains = [chain(part(), shop.part()), chain(shop.part(), part())]
    before, earlier = failed_ids(shop), failed_runs()
    {
        "single": part(),
        "chain": chain(shop.part(), part()),
        "group": group([shop.part(), part(), part()], app=shop.app),
        "chord": chord([shop.part(), part(), part()], shop.total(), app=shop.app),
        "chains": chord(chains, shop.total(), app=shop.app),
    }[shape].apply_async()
    eventually(lambda: len(failed_runs() - earlier) == failures, 20, "the failures")
    listed = ListWorkflows().act(shop.client).failed
    assert [each.step.task for each in listed if each.id not in before] == ["shop.part"] * rows
    (tmp_path / "fixed").touch()
    for run in failed_runs() - earlier:
        if run.task == "shop.part":
            retry_task(shop.client, run.task_id, Again(), "test")
    eventually(lambda: failed_ids(shop) == before, 20, "the repair")
