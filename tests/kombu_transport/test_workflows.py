"""Tests of the list of open workflows, and of the steps that follow a task, with real workers."""

import json
import time
import uuid
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from celery import chain, chord, group
from click.testing import CliRunner

from broker.actions.tasks.list_workflows import ListWorkflows
from broker.actions.tasks.retry import Again, retry_task
from broker.actions.tasks.show_timeline import ShowTimeline
from broker.cli import cli
from broker.client import Client
from broker.client.session import core
from broker.errors import ConfigError, InvalidArgument, PreconditionFailed
from broker.tasks.model.chord_keys import KEY_FIELD
from broker.tasks.workflow import queues
from broker.tasks.workflow.views import Story
from broker.tasks.workflow_list.views import Workflow
from broker.wire.features import NEWEST
from broker.wire.results import ListChords
from tests.kombu_transport.lifecycle.backends import backend_settings
from tests.kombu_transport.lifecycle.support import history_of
from tests.kombu_transport.shop import Shop
from tests.support.cluster import Cluster, eventually
from tests.support.entry_points import entry_points_installed

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def shop(single: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shop]:
    with (
        entry_points_installed(tmp_path_factory.mktemp("installed")),
        Shop(single, tmp_path_factory.mktemp("shop")) as shop,
    ):
        yield shop


@pytest.fixture
def idle() -> str:
    """The name of a queue that has no consumer."""
    return f"idle-{uuid.uuid4().hex[:6]}"


@pytest.fixture
def broken(shop: Shop, tmp_path: Path) -> Any:
    """A step that fails until `retry` is called."""
    return shop.part(fixed=str(tmp_path / "fixed")).set(task_id=str(uuid.uuid4()))


def retry(shop: Shop, step: Any) -> str:
    Path(step.kwargs["fixed"]).touch()
    return retry_task(shop.client, step.id, Again(skip_errbacks=False), "test").task_id


def listed(shop: Shop) -> dict[str, Workflow]:
    return {each.id: each for each in ListWorkflows(limit=200).act(shop.client).workflows}


def progress(workflow: Workflow) -> tuple[str, str, int, int, int]:
    return workflow.kind, workflow.name, workflow.finished, workflow.size, workflow.failed


def failure_timeline(shop: Shop, id: str) -> Story:
    """Wait for the run's history row, because its stored result lacks the next steps."""
    assert history_of(shop.client, id, 1) == ["failure"]
    return shop.story(id, "failed")


def layout(story: Story) -> list[tuple[str, list[str]]]:
    return [(step.kind, [each.task for each in step.tasks]) for step in story.remainder.steps]


def states(shop: Shop, id: str) -> set[str]:
    steps = ShowTimeline(id).act(shop.client).remainder.steps
    return {each.state for step in steps for each in step.tasks}


def pair(shop: Shop) -> Any:
    return group([shop.part(), shop.part()], app=shop.app)


PART, TOTAL = "shop.part", "shop.total"


# --- the list -----------------------------------------------------------------------------


def test_list_has_open_workflows_oldest_first_until_they_finish(shop: Shop, idle: str) -> None:
    body = shop.chord([shop.part(), shop.part(how="fail"), chain(shop.part(idle), shop.part())])
    shop.story(body.id, "2 of 3 have finished")
    last = chain(shop.part(), shop.part(), shop.part(idle), shop.part(), shop.total()).apply_async()
    step = last.parent.parent.id
    shop.story(step, "has been waiting")
    shop.story(last.parent.parent.parent.id, "succeeded")
    members = group([shop.part(), shop.part(idle)], app=shop.app).apply_async()
    shop.story(members.id, "1 of 2 has finished")
    shop.part(idle).apply_async()
    shop.story(shop.chord([shop.part()]).id, "shop.total succeeded")
    expected = [
        (body.parent.id, "chord", TOTAL, 2, 3, 1),
        (step, "chain", TOTAL, 2, 5, 0),
        (members.id, "group", PART, 1, 2, 0),
    ]
    # A part's run may be recorded after the steps that follow it have finished.
    eventually(
        lambda: [(id, *progress(each)) for id, each in listed(shop).items()] == expected,
        20,
        f"the workflows {expected}",
    )
    for each in listed(shop).values():
        assert each.is_exact and each.is_failed_exact
        assert f"in queue {idle}, which has no consumer" in each.waits_for
    first = ListWorkflows(limit=1).act(shop.client)
    assert ([each.id for each in first.workflows], first.has_more) == ([body.parent.id], True)
    waiting = shop.client.browse(idle).messages
    shop.client.move_messages(idle, [each.id for each in waiting], "", "celery")
    eventually(lambda: not listed(shop), 20, "the workflows to finish or fail")


def test_nested_workflow_is_listed_once(shop: Shop, idle: str) -> None:
    inner = chord([shop.part(idle)], shop.total(), app=shop.app)
    outer = shop.chord([inner, shop.part(idle)])
    body = chain(shop.total(), shop.part(idle), shop.part())
    last = chord([shop.part(), shop.part()], body, app=shop.app).apply_async()
    step = shop.story(last.id, "It follows shop.part", idle).before[0]
    shop.story(step.parent_id, "succeeded", header="2 of 2 have finished")
    eventually(lambda: len(listed(shop)) == 2, 20, "the finished chord to be unlisted")
    found = listed(shop)
    assert sorted(map(progress, found.values())) == [
        ("chain", PART, found[step.task_id].finished, found[step.task_id].finished + 2, 0),
        ("chord", TOTAL, 0, 2, 0),
    ]
    assert "2 are waiting" in found[outer.parent.id].waits_for
    assert not found[step.task_id].is_exact
    waiting = shop.client.browse(idle).messages
    shop.client.move_messages(idle, [each.id for each in waiting], "", "celery")
    eventually(lambda: not listed(shop), 20, "the workflows to finish")


def test_chord_without_messages_is_listed_only_in_its_virtual_host(
    single: Cluster, shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    body = shop.chord([shop.part(), shop.part(how="ignore")])
    shop.story(body.id, "2 of 2 have finished")
    assert "raises Ignore" in listed(shop)[body.parent.id].waits_for
    with Client(single.url) as other:
        for shard in range(1, 1 + other.call(ListChords, None)[2]):
            assert other.call(partial(ListChords, shard=shard), None)[0] == []
        assert ListWorkflows().act(other).workflows == []
        with pytest.raises(InvalidArgument, match="shard 0 is not between 1 and"):
            other.call(lambda seq: ListChords(seq, 0), None)
    monkeypatch.setitem(core._REQUIRED_FEATURE, ListChords, NEWEST + 1)
    monkeypatch.setattr(core, "NEWEST", NEWEST + 1)
    with pytest.raises(PreconditionFailed, match="upgrade it first"):
        ListWorkflows().act(shop.client)


def test_chord_is_found_behind_chords_of_other_virtual_hosts(single: Cluster, shop: Shop) -> None:
    with Client(single.url) as other:
        shards = other.call(ListChords, None)[2]
        writes = [other.results.chord_part_nowait(f"c{n}", "p", b"") for n in range(150 * shards)]
        for write in writes:
            write.wait()
    body = shop.chord([shop.part(), shop.part(how="ignore")])
    shop.story(body.id, "2 of 2 have finished")
    assert body.parent.id in listed(shop)


def test_counts_are_marked_as_bounds_if_runs_are_missing(shop: Shop, idle: str) -> None:
    shop.client.results.chord_part(f"chord-unlock-{idle}", "p", _named(idle), size=2)
    unrecorded = listed(shop)[idle]
    assert progress(unrecorded) == ("chord", "", 1, 2, 0) and not unrecorded.is_failed_exact
    shop.client.results.chord_end(f"chord-unlock-{idle}")
    assert idle not in listed(shop)


def _named(group_id: str) -> bytes:
    return json.dumps([{KEY_FIELD: f"chord-unlock-{group_id}"}]).encode()


def test_long_chain_is_listed_and_skipped_messages_are_reported(
    shop: Shop, idle: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = shop.part(idle).set(task_id=idle)
    chain(first, *(shop.part() for _ in range(39))).apply_async()
    chain(shop.part(idle).set(serializer="pickle"), shop.part()).apply_async()
    for _ in range(queues.PAGE):
        shop.part(idle).apply_async()
    monkeypatch.setitem(queues.SCANNED_MAX, "ready", 1)
    answer = ListWorkflows().act(shop.client)
    assert progress(next(e for e in answer.workflows if e.id == idle)) == ("chain", PART, 0, 40, 0)
    assert "not JSON" in answer.gaps[0] and f"skipped 2 messages in queue {idle}" in answer.gaps[1]
    rest = ShowTimeline(idle, 30).act(shop.client).remainder
    assert (len(rest.steps), rest.step_count, rest.is_stopped) == (30, 39, False)
    shop.client.delete_queue(idle)


def test_filters_apply_before_the_limit(shop: Shop, idle: str) -> None:
    def names(**filters: str) -> tuple[list[str], list[str]]:
        found = ListWorkflows(limit=1, **filters).act(shop.client)
        return [e.name for e in found.workflows], [e.name for e in found.failed]

    times = []
    for name in ("fetch", "parse"):
        time.sleep(1.5 * len(times))  # publish times are approximate
        times.append(int(time.time() * 1000) - 700 * len(times))
        (shop.part(idle) | shop.step(name)).apply_async()
        id = (shop.step(name) | shop.part(how="fail")).apply_async().id
        shop.stages(id, lambda found: found.state == "failure")
    assert names(name="fetch") == (["shop.fetch"], [PART])
    assert names(name="*.pars*", state="Open") == (["shop.parse"], [])
    assert names(name="part", state="failed") == ([], [PART])
    assert names(since=str(times[1])) == (["shop.parse"], [PART])
    assert names(since=str(times[1]), name="fetch", state="open,failed") == ([], [])
    for invalid in ({"state": "running"}, {"state": ","}, {"since": "soon"}, {"name": " "}):
        with pytest.raises(ConfigError):
            names(**invalid)


@pytest.mark.parametrize("steps", [["fetch"], ["prepare", "fetch"]])
def test_failed_chord_has_the_name_that_it_had_while_open(
    shop: Shop, tmp_path: Path, steps: list[str]
) -> None:
    last = shop.step(steps[-1], how="fail", gate=str(tmp_path / "gate"))
    part = chain(*map(shop.step, steps[:-1]), last) if steps[1:] else last
    body = shop.chord([part, shop.part()])
    try:
        assert listed(shop)[body.parent.id].name == TOTAL
    finally:
        (tmp_path / "gate").touch()
    shop.stages(body.id, lambda found: found.state == "failure")
    (newest,) = ListWorkflows(limit=1, state="failed").act(shop.client).failed
    assert (newest.name, newest.step.task) == (TOTAL, "shop.fetch")


def test_cli_and_http_api_list_same_workflows(single: Cluster, shop: Shop, idle: str) -> None:
    body = chord([shop.part(idle)], shop.app.signature("\x1b[2J"), app=shop.app).apply_async()
    text = CliRunner().invoke(cli, ["task", "workflows", "--url", shop.url]).output
    assert body.id in text and "0 of 1" in text and "\x1b" not in text
    status, answer = single.nodes[0].http(f"/workflows?vhost={shop.vhost}", 10)
    printed = CliRunner().invoke(cli, ["task", "workflows", "--json", "--url", shop.url]).output
    for shown in map(json.loads, (answer, printed)):
        assert list(shown) == [
            "workflows",
            "has_more",
            "now_ms",
            "gaps",
            "failed",
            "has_more_failed",
        ]
        assert (status, shown["workflows"][-1]["id"]) == (200, body.parent.id)
    assert single.nodes[0].http("/workflows?limit=201", 10)[0] == 400


# --- the steps that follow ----------------------------------------------------------------


def test_retry_of_failed_step_runs_the_steps_that_its_timeline_shows(
    shop: Shop, broken: Any
) -> None:
    rest = (shop.part(), pair(shop), shop.total(), shop.part(), pair(shop))
    chain(shop.part(), broken, *rest).apply_async()
    story = failure_timeline(shop, broken.id)
    assert layout(story) == [
        ("task", [PART]),
        ("chord_header", [PART, PART]),
        ("chord_body", [TOTAL]),
        ("task", [PART]),
        ("group", [PART, PART]),
    ]
    assert story.remainder.retry_continues and states(shop, broken.id) == {"not_sent"}
    text = CliRunner().invoke(cli, ["task", "show", broken.id, "--url", shop.url]).output
    text = text.partition("Followed by:")[2]
    assert text.count("did not run") == 7 and "A retry continues the chain" in text
    new_id = retry(shop, broken)
    eventually(lambda: states(shop, broken.id) == {"success"}, 20, "the later steps")
    after = shop.story(broken.id).remainder
    assert (after.retried_as, after.retry_continues) == (new_id, None)


@pytest.mark.parametrize(
    "between",
    [[], [("task", [PART])], [("chord_header", [PART, PART]), ("chord_body", [PART])]],
    ids=["task", "chain", "nested chord"],
)
def test_retry_of_failed_part_runs_chord_body(shop: Shop, broken: Any, between: Any) -> None:
    steps = [pair(shop) if len(names) == 2 else shop.part() for _, names in between]
    body = shop.chord([shop.part(), chain(broken, *steps) if steps else broken])
    shop.story(body.id, "shop.total was not sent")
    story = failure_timeline(shop, broken.id)
    assert layout(story) == [*between, ("chord_body", [TOTAL])]
    assert story.remainder.retry_continues and "repairs the chord" in story.remainder.sentence
    assert states(shop, broken.id) == {"not_sent"}
    retry(shop, broken)
    eventually(lambda: states(shop, broken.id) == {"success"}, 20, "the body")


def test_retry_of_failed_part_runs_chord_body_that_is_a_group(shop: Shop, broken: Any) -> None:
    chord([shop.part(), broken], pair(shop), app=shop.app).apply_async()
    story = failure_timeline(shop, broken.id)
    assert layout(story) == [("group", [PART, PART])]
    assert story.remainder.retry_continues
    retry(shop, broken)
    eventually(lambda: states(shop, broken.id) == {"success"}, 20, "the body")


def test_unsent_steps_have_no_arguments_and_sent_ones_are_masked(shop: Shop, broken: Any) -> None:
    chain(broken, shop.part(password="hunter2")).apply_async()
    assert "hunter2" not in repr(failure_timeline(shop, broken.id))
    retry(shop, broken)
    eventually(lambda: states(shop, broken.id) == {"success"}, 20, "the later step")
    arguments = shop.story(broken.id).remainder.steps[0].tasks[0].arguments
    assert "password" in arguments and "hunter2" not in arguments


@pytest.mark.parametrize(
    ("name", "argument", "continues", "reason"),
    [
        ("shop.private", "ada", False, "keep_arguments=False"),
        (PART, "x" * 70_000, True, "continues the chain"),
    ],
    ids=["not kept", "too large"],
)
def test_chain_whose_message_is_not_in_history_continues_only_if_it_is_kept(
    shop: Shop, broken: Any, name: str, argument: str, continues: bool, reason: str
) -> None:
    chain(broken, shop.app.signature(name, (argument,), immutable=True)).apply_async()
    story = failure_timeline(shop, broken.id)
    rest = story.remainder
    assert layout(story) == [("task", [name])] and not rest.steps[0].tasks[0].arguments
    assert (rest.retry_continues, rest.is_complete) == (continues, continues)
    assert reason in rest.sentence


def test_compressed_step_shows_the_steps_that_its_worker_recorded(shop: Shop, broken: Any) -> None:
    chain(broken.set(compression="zlib"), shop.part()).apply_async()
    story = failure_timeline(shop, broken.id)
    assert layout(story) == [("task", [PART])] and "not JSON" in story.gaps[0]
    assert story.remainder.retry_continues
    retry(shop, broken)
    eventually(lambda: states(shop, broken.id) == {"success"}, 20, "the later step")


# --- another result backend ---------------------------------------------------------------


def test_chord_with_redis_backend_is_listed_and_repaired(
    single: Cluster, tmp_path: Path, idle: str, broken: Any
) -> None:
    with (
        backend_settings("redis", single.url, tmp_path) as settings,
        Shop(single, tmp_path, settings["result_backend"]) as shop,
    ):
        body = shop.chord([shop.part(), shop.part(idle), shop.part(idle)])
        shop.story(body.id, "1 of 3 has finished")
        assert list(map(progress, listed(shop).values())) == [("chord", TOTAL, 1, 3, 0)]
        waiting = shop.client.browse(idle).messages
        shop.client.move_messages(idle, [each.id for each in waiting], "", "celery")
        shop.story(body.id, "shop.total succeeded")
        eventually(lambda: not listed(shop), 20, "the last part to be recorded")

        step = shop.part(**broken.kwargs).set(task_id=broken.id)
        shop.chord([shop.part(), step])
        story = failure_timeline(shop, step.id)
        assert layout(story) == [("chord_body", [TOTAL])]
        assert story.remainder.retry_continues
        retry(shop, step)
        eventually(lambda: states(shop, step.id) == {"success"}, 20, "the body")
