"""Tests that the commands and routes take a workflow's ID for the whole workflow."""

import json
import math
import signal
import uuid
from types import SimpleNamespace

import pytest
from celery import chain, chord, group
from click.testing import CliRunner

from broker.actions.tasks import dismiss, revoke
from broker.actions.tasks.list_workflows import ListWorkflows
from broker.cli import action_commands, cli
from broker.tasks.cancellations import append_canceled, canceled_among
from broker.tasks.workflow.status import read_status
from broker.wire.tasks import TaskFilter
from tests.end_to_end.http_calls import done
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


@pytest.fixture
def idle(shop):
    """The name of a queue that has no consumer."""
    name = f"idle-{uuid.uuid4().hex[:6]}"
    shop.client.declare_queue(name)
    yield name
    shop.client.delete_queue(name)


@pytest.fixture
def gate(tmp_path):
    yield (path := tmp_path / "gate")
    path.touch()


@pytest.fixture
def task(shop):
    def run(*words):
        result = CliRunner().invoke(cli, ["task", *words, "--url", shop.url])
        assert isinstance(result.exception, SystemExit | None), result.exception
        shown = json.loads(result.stdout) if "--json" in words else None
        return SimpleNamespace(code=result.exit_code, text=result.output, json=shown)

    return run


@pytest.fixture
def post(single, shop):
    return lambda path, **body: done(single.nodes[0], "POST", path, {"vhost": shop.vhost, **body})


def send(shop, shape, queue):
    """Send a workflow of which two tasks, or the first of a chain, go to a queue."""
    parts = [shop.part(queue), shop.part(queue)]
    return {
        "chain": chain(parts[0], shop.step("parse"), shop.step("notify")),
        "group": group(parts, app=shop.app),
        "chord": chord(parts, shop.total(), app=shop.app),
    }[shape].apply_async()


def runnable(shop, queue):
    return [each.task_id for each in shop.client.browse(queue).messages if not each.revoked]


def wait_for(shop, id, **expected):
    def matches():
        status = read_status(shop.client, id)
        return all(getattr(status, name) == value for name, value in expected.items())

    eventually(matches, 20, f"the status {expected}")


def wait_until_running(shop, id):
    eventually(lambda: read_status(shop.client, id).running, 20, "a step to start")


SHAPES = pytest.mark.parametrize(("shape", "sent"), [("chain", 1), ("group", 2), ("chord", 2)])


# --- revoke -------------------------------------------------------------------------------


@SHAPES
def test_revoke_cancels_the_workflow_of_a_returned_id(shop, task, idle, shape, sent):
    id = send(shop, shape, idle).id
    preview = task("revoke", id, "--dry-run")
    assert "would cancel 1 workflow" in preview.text and "no errback runs" in preview.text
    assert f"workflow {id}; waiting: {sent} shop.part" in preview.text
    assert len(runnable(shop, idle)) == sent and not canceled_among(shop.client, [id])
    answer = task("revoke", f"\ufeff{id}\r", "\r", "--yes", "--json")
    assert (answer.code, answer.json["removed"], answer.json["marked"]) == (0, sent, 0)
    assert [each["id"] for each in answer.json["workflows"]] == [id]
    assert not runnable(shop, idle)
    assert task("status", id, "--json").json["state"] == "canceled"
    again = task("revoke", id, "--yes")
    assert again.code == 0 and f"already canceled: {id}" in again.text


def test_route_shows_a_cancellation_immediately(single, shop, post, idle):
    id = send(shop, "chain", idle).id
    path = f"/tasks/{id}/status?vhost={shop.vhost}"
    assert done(single.nodes[0], "GET", path)["state"] == "queued"
    post("/tasks/revoke", task_ids=[id])
    assert done(single.nodes[0], "GET", path)["state"] == "canceled"


def test_revoke_of_a_sent_step_leaves_the_other_steps(shop, task, idle):
    members = send(shop, "group", idle)
    first, second = (each.id for each in members.results)
    assert task("revoke", first, "--yes", "--json").json == {
        "removed": 1,
        "marked": 0,
        "dry_run": False,
    }
    assert runnable(shop, idle) == [second]
    assert not canceled_among(shop.client, [first, members.id])
    assert not shop.stages(first, bool).is_canceled


def test_revoke_of_an_unsent_middle_step_needs_the_workflow_option(shop, task, idle):
    last = send(shop, "chain", idle)
    for verb, advice in (("revoke", "add --workflow"), ("dismiss", "that `delay()` has returned")):
        answer = task(verb, last.parent.id, "--yes")
        assert answer.code == 1 and advice in answer.text and runnable(shop, idle)
    answer = task("revoke", "--workflow", last.parent.id, last.parent.parent.id, "--yes", "--json")
    assert (answer.code, [each["id"] for each in answer.json["workflows"]]) == (0, [last.id])
    assert not runnable(shop, idle)


def test_steps_that_are_listed_with_their_workflow_count_once(shop, task, idle):
    last = chain(shop.part(idle), group(shop.part(), shop.part()), shop.part(), shop.part())
    last = last.apply_async()
    members = last.parent.parent
    ids = members.parent.id, members.id, last.parent.id, last.id
    expected = [{"id": last.id, "waiting": {"shop.part": 1}, "running": {}, "others": []}]
    for option in ("--dry-run", "--yes"):
        answer = task("revoke", *ids, option, "--json")
        assert (answer.code, answer.json["removed"], answer.json["workflows"]) == (0, 1, expected)


@pytest.mark.parametrize("ends", [False, True])
def test_workflow_advances_during_the_prompt(shop, task, idle, gate, monkeypatch, ends):
    id = chain(shop.part(gate=str(gate)), shop.part("celery" if ends else idle)).apply_async().id

    def advance(question, **_):
        assert question == "Cancel 1 workflow?"
        gate.touch()
        wait_for(shop, id, done=1 + ends, running=[])

    monkeypatch.setattr(action_commands, "confirm", advance)
    answer = task("revoke", id, "--json")
    reported, canceled = [e["id"] for e in answer.json["workflows"]], [] if ends else [id]
    assert reported == list(canceled_among(shop.client, [id])) == canceled
    assert answer.code == ends and not runnable(shop, idle)


def test_failed_workflow_offers_no_retry_once_it_is_canceled(shop, task):
    last = chain(shop.part(how="fail"), shop.part()).apply_async()
    wait_for(shop, last.id, is_finished=True)

    def offers():
        stages = shop.stages(last.parent.id, bool)
        return stages.state, stages.failed_steps, stages.is_canceled

    assert offers() == ("failure", 1, False) and "to retry" in task("show", last.parent.id).text
    append_canceled(shop.client, [last.id], math.inf)  # as if it had failed during `cancel()`
    assert offers() == ("failure", 0, True) and "to retry" not in task("show", last.parent.id).text


def test_workflow_option_cancels_from_a_finished_step(shop, post, gate, single):
    steps = chain(shop.step("fetch"), shop.step("parse", gate=str(gate)), shop.step("notify"))
    last = steps.apply_async()
    wait_for(shop, last.id, done=1)
    wait_until_running(shop, last.id)
    first = last.parent.parent.id
    assert post("/tasks/revoke", task_ids=[first])["not_found"] == [first]
    expected = [{"id": last.id, "waiting": {}, "running": {"shop.parse": 1}, "others": []}]
    for dry_run in (True, False):
        assert not canceled_among(shop.client, [last.id])
        answer = post("/tasks/revoke", task_ids=[first], workflow=True, dry_run=dry_run)
        assert (answer["workflows"], answer["incomplete"]) == (expected, False)
    gate.touch()
    wait_for(shop, last.id, state="canceled", is_finished=True)
    assert not [
        e for e in shop.client.tasks.runs(TaskFilter(task_id=last.id)) if e.state == "success"
    ]

    def records():
        return [e for e in done(single.nodes[0], "GET", "/audit") if last.id in json.dumps(e)]

    eventually(records, 10, "the audit record")
    assert [each["what"]["workflows"] for each in records()] == [[last.id]]


@pytest.mark.parametrize("line", ["revoke", "revoke --workflow", "dismiss"])
def test_unknown_or_finished_id_is_left_undone(shop, task, line):
    id = send(shop, "group", "celery").id
    wait_for(shop, id, is_finished=True)
    answer = task(*line.split(), id, "typo", "--yes", "--json")
    assert (answer.code, answer.json["not_found"]) == (1, [id, "typo"])
    assert not canceled_among(shop.client, [id, "typo"])
    if line != "dismiss":
        text = task(*line.split(), id, "typo", "--yes").text
        assert f"already finished: {id}" in text and "no message was found for typo\n" in text


def test_unconfirmed_cancellation_is_incomplete(shop, idle, task, monkeypatch):
    id = send(shop, "chain", idle).id
    monkeypatch.setattr(revoke.cancel, "TIMEOUT_S", 0.3)
    shop.worker.process.send_signal(signal.SIGSTOP)
    try:
        answer = task("revoke", id, "--yes", "--json")
    finally:
        shop.worker.process.send_signal(signal.SIGCONT)
    monkeypatch.undo()
    assert (answer.code, answer.json["removed"], len(answer.json["unconfirmed"])) == (1, 0, 1)
    assert task("revoke", id, "--yes").code == 0 and not runnable(shop, idle)


@pytest.mark.parametrize("verb", ["revoke", "dismiss"])
def test_workflow_is_found_in_a_long_list(shop, task, idle, verb):
    id, others = send(shop, "chord", idle).id, [str(uuid.uuid4()) for _ in range(1100)]
    answer = task(verb, *others, id, "--yes", "--json")
    assert (answer.json["removed"], answer.json["not_found"]) == (2, others)


@pytest.mark.parametrize("verb", ["revoke", "dismiss"])
def test_lines_that_xargs_does_not_split_are_separate_ids(shop, task, idle, verb):
    id, others = send(shop, "chord", idle).id, [str(uuid.uuid4()) for _ in range(120)]
    answer = task(verb, "\r".join([*others, "", id, ""]), "--yes", "--json")
    assert (answer.json["removed"], answer.json["not_found"]) == (2, others)


@pytest.mark.parametrize("verb", ["revoke", "dismiss"])
def test_id_that_really_has_white_space_selects_its_own_task(shop, task, idle, verb):
    for id in (idle, f"{idle}\n"):
        shop.part(idle).apply_async(task_id=id)
    assert task(verb, f"{idle}\n", "--yes").code == 0
    assert runnable(shop, idle) == [idle]


# --- dismiss ------------------------------------------------------------------------------


@SHAPES
def test_dismiss_removes_the_waiting_steps_of_a_returned_id(shop, task, idle, shape, sent):
    id = send(shop, shape, idle).id
    assert f"would dismiss {sent} waiting" in task("dismiss", id, "--dry-run").text
    answer = task("dismiss", f"\ufeff{id}\r", "--yes", "--json")
    assert (answer.code, answer.json["removed"]) == (0, sent)
    assert not shop.client.browse(idle).messages and not canceled_among(shop.client, [id])
    assert "dismissed" in read_status(shop.client, id).gaps[0]


def test_dismiss_of_a_workflow_with_a_running_step_is_incomplete(shop, task, idle, gate):
    id = group(shop.part(idle), shop.part(gate=str(gate)), app=shop.app).apply_async().id
    wait_until_running(shop, id)
    answer = task("dismiss", id, "--yes", "--json")
    assert (answer.code, answer.json["removed"], answer.json["in_flight"]) == (1, 1, 1)


def test_dismiss_reports_a_step_that_was_sent_meanwhile(shop, task, idle, gate, monkeypatch):
    id = chain(shop.part(gate=str(gate)), shop.part(idle), shop.part()).apply_async().id
    wait_until_running(shop, id)
    preview = dismiss.DismissTasks._preview

    def preview_then_advance(*arguments):
        seen = preview(*arguments)
        gate.touch()
        wait_for(shop, id, done=1, running=[])
        return seen

    monkeypatch.setattr(dismiss.DismissTasks, "_preview", preview_then_advance)
    answer = dismiss.DismissTasks(task_ids=(id,)).act(shop.client)
    assert (answer.in_flight, answer.incomplete) == (0, True) and runnable(shop, idle)


# --- status -------------------------------------------------------------------------------


def test_command_and_route_show_the_same_status(single, shop, task, idle):
    last = chain(shop.step("fetch"), shop.part(idle), shop.step("notify")).apply_async()
    wait_for(shop, last.id, done=1)
    text = task("status", f"{last.id} ")
    assert (text.code, text.text) == (0, f"{last.id} running: 1 of 3 steps done\n")
    first, node = last.parent.parent.id, single.nodes[0]
    whole = task("status", first, "--workflow", "--json").json
    assert whole == done(node, "GET", f"/tasks/{last.id}/status?vhost={shop.vhost}")
    assert task("status", first, "--json").json["state"] == "succeeded"
    unknown = task("status", "typo")
    assert unknown.code == 1 and "unknown" in unknown.text and "Incomplete: " in unknown.text


def test_replaced_task_shows_steps_instead_of_a_checkpoint(shop, task, idle):
    id = shop.step("replace", shop.part(idle) | shop.part()).delay().id
    wait_for(shop, id, done=1)
    text = task("show", id).text
    assert "1 of 3 steps" in text and "checkpoint" not in text


# --- the list -----------------------------------------------------------------------------


def listed(shop, key):
    found = ListWorkflows(limit=200).act(shop.client)
    return [each for each in found.workflows if each.key == key], [
        each for each in found.failed if each.key == key
    ]


@pytest.mark.parametrize("ends_in_group", [False, True])
def test_pipeline_is_listed_alike_at_every_stage(shop, task, idle, ends_in_group):
    document, tenant = str(uuid.uuid4()), {"headers": {"x-key": idle}, "queue": idle}
    first = shop.step("fetch", document, "ada@example.org", order=7, token=1234).set(**tenant)
    pages = [shop.step("parse", page).set(queue=idle) for page in (1, 2)]
    notify = shop.step("notify")
    end = group(notify, notify.clone(), app=shop.app) if ends_in_group else notify
    steps = (first, group(pages, app=shop.app), shop.step("merge").set(queue=idle))
    id = chain(*steps, shop.step("report", how="fail").set(queue=idle), end).apply_async().id
    expected = [(id, "shop.notify", (document, "order=7"))]

    def described(rows):
        return [(each.workflow_id, each.name, each.identifiers) for each in rows]

    for size, finished in ((1, 0), (2, 1), (1, 3), (1, 4)):
        wait_for(shop, id, done=finished, running=[])
        waiting = shop.client.browse(idle).messages
        assert len(waiting) == size and described(listed(shop, idle)[0]) == expected
        text = task("workflows", "--name", "notify").text
        assert all(word in text for word in (id, idle, f"{document} order=7")), text
        assert "1234" not in text.replace(id, "").replace(document, "") and "ada@" not in text
        shop.client.move_messages(idle, [each.id for each in waiting], "", "celery")
    wait_for(shop, id, state="failed", is_finished=True)
    assert list(map(described, listed(shop, idle))) == [[], expected]


def test_canceled_workflow_is_not_listed_as_failed(shop, task, idle):
    parts = [shop.part("celery", 1, how="fail", job=9), shop.part(idle, 2, job=9)]
    id = shop.chord([each.set(headers={"x-key": idle}) for each in parts]).id
    wait_for(shop, id, state="failed")
    ((row,), (failed,)) = listed(shop, idle)
    assert (row.workflow_id, failed.workflow_id, row.identifiers) == (id, id, ("job=9",))
    assert task("revoke", id, "--yes").code == 0
    assert listed(shop, idle) == ([], [])
    assert task("status", id, "--json").json["state"] == "canceled"
    assert "to retry" not in task("show", failed.step.task_id).text


def test_gap_is_stated_without_failing_the_command(shop, task, idle):
    rest = group(shop.part(), shop.part(), app=shop.app)
    id = chain(shop.part(idle).set(serializer="pickle"), rest).apply_async().id
    for answer in (task("workflows"), task("status", id)):
        assert answer.code == 0 and "Incomplete: " in answer.text
