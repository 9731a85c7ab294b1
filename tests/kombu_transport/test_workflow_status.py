"""Tests of the status that the ID of a real workflow has, from its `delay()` to its end."""

import json
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from celery import chain, chord, group
from click.testing import CliRunner

from benchmarks.redis_server import redis_is_installed, redis_server
from broker.actions.tasks.retry_many import RunAgain
from broker.cli import cli
from broker.client.queues.statuses import own_queues
from broker.client.session.session import Session
from broker.tasks.cancel import cancel_workflows
from broker.tasks.workflow import queues, step_reader
from broker.tasks.workflow.queues import QueueReader
from broker.tasks.workflow.status import (
    IdKind,
    find_open_ids,
    find_sent_workflows,
    read_status,
    resolve_id,
)
from broker.tasks.workflow.status_views import WorkflowStatus
from kombu_transport.app.task_state import stored_result
from raftmq import task_state
from tests.kombu_transport.shop import Shop
from tests.kombu_transport.workflow_shapes import build
from tests.support.cluster import Cluster, eventually
from tests.support.entry_points import entry_points_installed
from tests.support.full_history import fill_history
from tests.support.long_variants import long_cases

pytestmark = pytest.mark.slow

#: (steps when it is sent, steps in the end, steps that succeed although the special one fails)
STEPS = {
    "chain": (3, 3, 1),
    "callback": (1, 1, 0),
    "chain as errback": (1, 1, 0),
    "long parts": (21, 21, 8),
    "group": (3, 3, 2),
    "group of chains": (6, 6, 4),
    "chord": (4, 4, 2),
    "chord of chains": (8, 8, 4),
    "chord of chords": (8, 8, 5),
    "two chords": (7, 7, 5),
    "group as body": (5, 5, 4),
    "unsent groups": (6, 6, 0),
    "replaced by task": (2, 3, 1),
    "replaced by group": (3, 7, 4),
    "replaced part": (3, 5, 2),
    "replaced before chord": (5, 6, 2),
    "replaced member": (2, 6, 4),
    "long chain": (25, 25, 12),
}
USUAL = ("chain", "long parts", "group", "chord of chords", "group as body", "replaced by group")
USUAL += ("replaced before chord", "replaced member")


@pytest.fixture(scope="module")
def shop(single: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shop]:
    with (
        entry_points_installed(tmp_path_factory.mktemp("installed")),
        Shop(single, tmp_path_factory.mktemp("status")) as shop,
    ):
        yield shop


@pytest.fixture
def idle(shop: Shop, single: Cluster, tmp_path: Path) -> Iterator[Shop]:
    """A shop in another virtual host, whose worker has not been started."""
    other = Shop(single, tmp_path)
    with other.client, other.app:
        yield other


def brief(status: WorkflowStatus) -> tuple[str, int, int | None, bool]:
    return status.state, status.done, status.total, status.is_finished


def wait_for(shop: Shop, id: str, is_reached: Callable[[WorkflowStatus], object]) -> WorkflowStatus:
    """Poll a workflow, whose `done` must not decrease, and which must not finish any earlier."""
    ends, done = time.monotonic() + 20, 0
    while not is_reached(status := read_status(shop.client, id)):
        assert status.state != "unknown" and not status.is_finished, status
        assert status.done >= done and time.monotonic() < ends, status
        done = status.done
    return status


def finished(shop: Shop, id: str) -> WorkflowStatus:
    return wait_for(shop, id, lambda status: status.is_finished)


def retry(shop: Shop, id: str) -> None:
    RunAgain(workflow=id, skip_errbacks=False).act(shop.client)


def test_workflow_is_queued_with_its_total_once_it_is_sent(idle: Shop, shop: Shop) -> None:
    for shape, (total, _, _) in STEPS.items():
        id = build(idle, shape).apply_async().id
        status = read_status(idle.client, id)
        assert (shape, brief(status), status.gaps) == (shape, ("queued", 0, total, False), [])
    other = read_status(shop.client, id)
    assert brief(other) == ("unknown", 0, None, False) and "outbox" in other.gaps[0]


@pytest.mark.parametrize("shape", [*USUAL, *long_cases(e for e in STEPS if e not in USUAL)])
def test_workflow_runs_fails_and_succeeds_after_a_retry(
    shop: Shop, shape: str, tmp_path: Path
) -> None:
    gate, fixed = tmp_path / "gate", tmp_path / "fixed"
    _, total, done = STEPS[shape]
    id = build(shop, shape, gate=str(gate), fixed=str(fixed)).apply_async().id
    try:
        status = wait_for(shop, id, lambda status: status.done == done and len(status.running) == 1)
        assert (brief(status), status.gaps) == (("running", done, total, False), [])
    finally:
        gate.touch()
    (running,), status = status.running, finished(shop, id)
    assert (brief(status), status.gaps) == (("failed", done, total, True), [])
    assert [(e.task_id, e.error) for e in status.failures] == [(running.task_id, "KeyError")]
    fixed.touch()
    retry(shop, id)
    status = finished(shop, id)
    assert brief(status) == ("succeeded", total, total, True)
    assert (status.failures, status.running, status.gaps) == ([], [], [])


def test_replacement_that_loses_its_group_is_followed_by_its_own_id(shop: Shop) -> None:
    s = shop.app.signature
    waiting = group(s("shop.parse", queue="idle") for _ in range(2))
    later = waiting | s("shop.fetch", queue="idle") | s("shop.notify", queue="idle")
    result = group([s("shop.replace", (later,))], app=shop.app).apply_async()
    wait_for(shop, result.id, lambda status: status.done == 1)
    assert result.results[0].id in resolve_id(shop.client, result.id).link_ids


def test_groups_that_lose_their_ids_are_counted(idle: Shop, shop: Shop) -> None:
    def shapes(part: Callable[[], Any]) -> Iterator[tuple[Any, int]]:
        def pair() -> Any:
            return group(part(), part())

        yield chord(pair(), part() | pair()), 5
        yield chord([chord(pair(), pair()), part()], part()), 6
        yield part() | group(part() | pair(), part()) | part(), 6
        yield chain(*[each for _ in range(12) for each in (pair(), part())]), 36

    for canvas, total in shapes(idle.part):
        assert read_status(idle.client, canvas.apply_async().id).total == total
    for canvas, total in shapes(shop.part):
        assert brief(finished(shop, canvas.apply_async().id)) == ("succeeded", total, total, True)


def test_every_id_resolves_to_its_own_steps_and_to_the_whole_workflow(
    shop: Shop, tmp_path: Path
) -> None:
    gate, s = tmp_path / "gate", shop.step
    header = group(s("fetch", gate=str(gate)), shop.part("nobody"))
    result = chain(s("prepare"), header, s("merge"), s("report")).apply_async()
    merge, header = result.parent, result.parent.parent
    (fetch, part), prepare = header.results, header.parent
    try:
        wait_for(shop, result.id, lambda status: status.done == 1 and status.running)
        for each, kind, expected in (
            (prepare, IdKind.TASK, ("succeeded", 1, 1, True)),
            (part, IdKind.TASK, ("running", 1, 2, False)),
            (header, IdKind.GROUP, ("running", 1, 3, False)),
            (merge, IdKind.UNSENT, ("running", 1, 4, False)),
            (result, IdKind.UNSENT, ("running", 1, 5, False)),
        ):
            found = resolve_id(shop.client, each.id)
            assert (found.kind, brief(found.status)) == (kind, expected)
            assert found.workflow_id == result.id
        assert [line.task_id for line in found.running + found.waiting] == [fetch.id, part.id]
        assert found.open_ids == {fetch.id, part.id, merge.id, result.id}
        assert find_open_ids(shop.client, [merge.id, prepare.id, "other"]) == ({merge.id}, [])
    finally:
        gate.touch()
        shop.client.delete_queue("nobody")
    status = finished(shop, result.id)
    assert brief(status) == ("failed", 2, 5, True)
    assert [(each.task_id, each.state) for each in status.failures] == [(part.id, "revoked")]


def test_tasks_that_a_step_sends_are_other_workflows(shop: Shop) -> None:
    inner = shop.part("unread") | shop.step("parse").set(task_id="inner")
    id = (shop.step("nightly", inner, shop.part(how="fail")) | shop.step("report")).apply_async().id
    assert brief(finished(shop, id)) == ("succeeded", 2, 2, True)
    assert brief(read_status(shop.client, "inner")) == ("queued", 0, 2, False)
    assert "inner" in find_sent_workflows(shop.client, resolve_id(shop.client, id))


def test_step_is_unfinished_until_its_last_retry(shop: Shop) -> None:
    later = (shop.part(how="later") | shop.part()).apply_async().id
    status = wait_for(shop, later, lambda status: status.state == "running" and not status.running)
    assert brief(status) == ("running", 0, 2, False)
    status = finished(shop, (shop.part(how="retry") | shop.part()).apply_async().id)
    assert (brief(status), len(status.failures)) == (("failed", 0, 2, True), 1)


def test_workflow_that_stops_without_an_error_is_finished(shop: Shop) -> None:
    def outcome(canvas: Any) -> tuple[str, int]:
        status = finished(shop, canvas.apply_async().id)
        return status.state, status.done

    assert outcome(shop.part()) == ("succeeded", 1)
    assert outcome(shop.part(how="ignore")) == ("ended_early", 1)
    assert outcome(shop.part(how="ignore") | shop.part()) == ("ended_early", 1)
    assert outcome(group(shop.part(how="ignore"), shop.part())) == ("ended_early", 2)
    assert outcome(shop.part(how="end") | shop.part()) == ("ended_early", 1)
    assert outcome(chord([shop.part(how="ignore"), shop.part()], shop.total())) == ("failed", 2)
    revoked = (shop.part().set(countdown=3600) | shop.part()).apply_async()
    revoked.parent.revoke()
    assert finished(shop, revoked.id).state == "canceled"


def test_all_steps_are_done_once_the_last_has_succeeded(shop: Shop) -> None:
    """As when a step's process dies after it has sent the next one."""
    id = (shop.part(how="fail") | shop.part()).apply_async().id
    finished(shop, id)
    shop.part().apply_async(task_id=id)
    assert brief(finished(shop, id)) == ("succeeded", 2, 2, True)


def test_reused_id_stands_for_its_latest_workflow(shop: Shop) -> None:
    def send(first: Any) -> str:
        return (first | shop.part() | shop.part().set(task_id="reused")).apply_async().id

    finished(shop, shop.part().apply_async(task_id="reused").id)
    send(shop.part(how="fail"))
    eventually(lambda: read_status(shop.client, "reused").failures, 20, "the failure")
    assert brief(finished(shop, send(shop.part()))) == ("succeeded", 3, 3, True)
    assert brief(finished(shop, send(shop.part(how="fail")))) == ("failed", 0, 3, True)
    parts = group(shop.part(), shop.part())
    assert brief(finished(shop, send(parts))) == ("succeeded", 4, 4, True)
    found = resolve_id(shop.client, send(shop.part("unread")))
    assert (found.kind, brief(found.status)) == (IdKind.UNSENT, ("queued", 0, 3, False))
    assert len(resolve_id(shop.client, send(shop.part("unread"))).waiting) == 2


def test_chain_that_reuses_all_of_its_ids_starts_over(shop: Shop) -> None:
    def outcome(how: str) -> tuple[str, int, int | None, bool]:
        steps = shop.part(how=how), *(shop.part() for _ in range(9))
        again = chain(each.set(task_id=f"again-{at}") for at, each in enumerate(steps))
        id = again.apply_async().id
        eventually(lambda: not any(shop.client.find_tasks(["again-0"]).values()), 20, "a run")
        return brief(finished(shop, id))

    assert outcome("") == ("succeeded", 10, 10, True)
    assert outcome("fail") == ("failed", 0, 10, True)
    assert outcome("") == ("succeeded", 10, 10, True)


def test_long_chain_has_its_total_throughout(shop: Shop) -> None:
    ids = [f"long-{at}" for at in range(200)]
    chain(shop.part().set(task_id=id) for id in ids).apply_async()

    def is_finished(status: WorkflowStatus) -> bool:
        assert status.total in (200, None)
        return status.is_finished

    assert brief(wait_for(shop, ids[-1], is_finished)) == ("succeeded", 200, 200, True)
    assert brief(read_status(shop.client, ids[99])) == ("succeeded", 100, 100, True)


@pytest.mark.parametrize("options", [{}, {"compression": "zlib"}, {"serializer": "pickle"}])
def test_large_or_opaque_message_is_found(idle: Shop, options: dict[str, str]) -> None:
    first = idle.part("celery", "x" * 200_000).set(**options)
    id = (first | idle.part() | idle.part()).apply_async().id
    assert brief(read_status(idle.client, id)) == ("queued", 0, 3, False)
    status = read_status(idle.client, (first | group(idle.part(), idle.part())).apply_async().id)
    total = None if "serializer" in options else 3
    assert (brief(status), bool(status.gaps)) == (("queued", 0, total, False), total is None)


def test_chord_that_is_polled_for_is_running_until_its_body_ends(
    single: Cluster, tmp_path: Path
) -> None:
    with Shop(single, tmp_path, f"file://{tmp_path}") as other:
        result = chord([other.part(), other.part()], other.total()).apply_async()
        assert brief(finished(other, result.parent.id)) == ("succeeded", 2, 2, True)
        assert brief(finished(other, result.id)) == ("succeeded", 3, 3, True)


def test_status_needs_no_result_backend(single: Cluster, tmp_path: Path) -> None:
    with Shop(single, tmp_path, "disabled") as other:
        result = (other.part() | group(other.part(), other.part(how="fail"))).apply_async()
        assert brief(finished(other, result.id)) == ("failed", 2, 3, True)
        assert task_state(other.app, result.id).state == "FAILURE"


@pytest.mark.skipif(not redis_is_installed(), reason="needs redis-server and the package redis")
def test_progress_is_read_from_redis(single: Cluster, tmp_path: Path) -> None:
    gate = tmp_path / "gate"
    with (
        redis_server(tmp_path / "redis", durable=False) as url,
        Shop(single, tmp_path, url) as other,
    ):
        result = other.chord([other.part(gate=str(gate)), other.part()])
        try:
            wait_for(other, result.id, lambda status: status.done == 1 and status.running)
            other.app.backend.store_result(result.parent[0].id, {"done": 2, "of": 5}, "PAGES")
            status = read_status(other.client, result.id, partial(stored_result, other.app))
            assert [(e.done, e.total, e.state) for e in status.running] == [(2, 5, "PAGES")]
        finally:
            gate.touch()
        assert brief(finished(other, result.id)) == ("succeeded", 3, 3, True)
        del result


def test_search_with_a_gap_never_finishes_a_group(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    ended = (shop.part() | shop.part()).apply_async().id
    for _ in range(2 * queues.PAGE):
        shop.part("deep").apply_async()
    id = group(shop.part(), shop.part("deep")).apply_async().id
    wait_for(shop, id, lambda status: status.done)
    shop.disable_link_index(monkeypatch)
    assert brief(read_status(shop.client, id)) == ("running", 1, 2, False)
    monkeypatch.setitem(queues.SCANNED_MAX, "ready", 1)
    status = read_status(shop.client, id)
    assert brief(status) == ("unknown", 1, None, False) and "skipped" in status.gaps[0]
    status = finished(shop, ended)
    assert (brief(status), status.gaps) == (("succeeded", 2, 2, True), [])


def test_status_takes_few_requests(idle: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    id, calls, call = idle.chord([idle.part() for _ in range(10)]).id, [], Session.call
    monkeypatch.setattr(Session, "call", lambda *given: calls.append(given) or call(*given))
    assert read_status(idle.client, id).total == 11 and len(calls) <= 8


def test_task_state_and_task_show_agree_with_the_status(shop: Shop, tmp_path: Path) -> None:
    def shown(id: str) -> tuple[str, int]:
        result = CliRunner().invoke(cli, ["task", "show", id, "--json", "--url", shop.url])
        state = task_state(shop.app, id).state
        assert json.loads(result.stdout)["state"] == state
        return state, result.exit_code

    gate = tmp_path / "gate"
    assert shown((shop.part("unread") | shop.part()).apply_async().id) == ("QUEUED", 0)
    members = group(shop.part(), shop.part(gate=str(gate))).apply_async().id
    replaced = shop.step("replace", shop.part(gate=str(gate)) | shop.part()).delay().id
    try:
        for id, total in ((members, 2), (replaced, 3)):
            wait_for(shop, id, lambda status: status.done == 1 and status.running)
            progress = task_state(shop.app, id).progress
            assert (shown(id), progress.done, progress.total) == (("STARTED", 0), 1, total)
    finally:
        gate.touch()
    finished(shop, members)
    assert (shown(members), shown("none")) == (("SUCCESS", 0), ("UNKNOWN", 1))
    assert "outbox" in task_state(shop.app, "none").reason


def test_running_step_has_its_own_progress(shop: Shop, tmp_path: Path) -> None:
    gate = tmp_path / "gate"
    result = (shop.part(gate=str(gate), password="hunter2") | shop.part()).apply_async()
    try:
        wait_for(shop, result.id, lambda status: status.running)
        meta = {"current": 3, "total": 7, "token": "hunter2"}
        shop.app.backend.store_result(result.parent.id, meta, "PROGRESS")
        status = read_status(shop.client, result.id)
        assert [(e.done, e.total, e.state) for e in status.running] == [(3, 7, "PROGRESS")]
        assert "hunter2" not in repr(status)
    finally:
        gate.touch()


def test_step_that_is_sent_between_two_reads_keeps_the_workflow_unfinished(
    shop: Shop, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The search of the queues misses the first step on one shard, and its successor on another."""
    gate, linked = tmp_path / "gate", QueueReader.linked
    id = (shop.part(gate=str(gate)) | group(shop.part(), shop.part("unread"))).apply_async().id

    def miss_once(self: QueueReader, ids: list[str]) -> list[Any]:
        monkeypatch.setattr(QueueReader, "linked", linked)
        gate.touch()
        wait_for(shop, id, lambda status: status.done == 2)
        return []

    monkeypatch.setattr(QueueReader, "linked", miss_once)
    assert brief(read_status(shop.client, id)) == ("running", 2, 3, False)


def test_deleted_history_is_a_gap(tmp_path: Path) -> None:
    with Cluster(tmp_path / "cluster", 1) as cluster, Shop(cluster, tmp_path) as own:
        ids = [build(own, shape).apply_async().id for shape in ("chord", "group")]
        ids.append(build(own, "chain", how="fail").apply_async().id)
        for id in ids:
            finished(own, id)
        fill_history(own.client, "celery", failures=False)
        statuses = [read_status(own.client, id) for id in ids]
    assert [(each.state, each.total, each.is_finished) for each in statuses] == [
        ("succeeded", None, True),  # from its stored result
        ("unknown", None, False),
        ("failed", None, True),
    ]
    assert all("history" in each.gaps[0] for each in statuses)


def test_removed_step_stops_its_workflow_before_and_after_it_is_finalized(idle: Shop) -> None:
    def quiet() -> Any:
        return idle.part().set(ignore_result=True)

    ids = [each.apply_async().id for each in (quiet() | quiet(), group(quiet(), quiet()))]
    idle.client.purge_queue("celery")

    def check() -> None:
        for id in ids:
            status = read_status(idle.client, id)
            assert brief(status) == ("failed", 0, 2, True)
            assert status.failures[0].message.startswith("purged")

    check()
    with idle:
        eventually(
            lambda: not own_queues(idle.client, name="celery")[0].unfinalized, 20, "finalization"
        )
        check()


def test_canceled_workflow_finishes_with_its_running_step(shop: Shop, tmp_path: Path) -> None:
    gate = tmp_path / "gate"
    failed = (shop.part(how="fail") | shop.part()).apply_async().id
    finished(shop, failed)
    ids = [
        (shop.part(gate=str(gate), how="fail") | shop.part()).apply_async().id,
        chord([shop.part(gate=str(gate)), shop.part()], shop.total()).apply_async().id,
    ]
    try:
        for id, done in zip(ids, (0, 1), strict=True):
            wait_for(shop, id, lambda status, done=done: status.running and status.done == done)
        doomed = shop.chord([shop.part(how="fail"), shop.part("unread")]).id
        wait_for(shop, doomed, lambda status: status.failures)
        cancel_workflows(shop.client, [*ids, doomed, failed, "in an outbox"])
        assert brief(read_status(shop.client, doomed)) == ("canceled", 0, 3, True)
        statuses = [read_status(shop.client, id) for id in ids]
        assert [(each.state, each.is_finished) for each in statuses] == [("canceled", False)] * 2
    finally:
        gate.touch()
    statuses = [finished(shop, id) for id in (*ids, failed, "in an outbox")]
    assert [brief(each)[:3] for each in statuses] == [
        ("canceled", 0, 2),
        ("canceled", 2, 3),
        ("failed", 0, 2),
        ("canceled", 0, None),
    ]
    for id in ids:
        stages = shop.stages(id, bool)
        assert (stages.state, stages.failed_steps) == ("canceled", 0)
        assert task_state(shop.app, id).state in ("REVOKED", "FAILURE")
        shop.story(id, "canceled")
    story = shop.story(statuses[0].failures[0].task_id, "failed")
    assert story.remainder.retry_continues is False


def test_steps_before_the_recent_period_are_found(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    ids = {shape: build(shop, shape).apply_async().id for shape in ("chord of chains", "chain")}
    for id in ids.values():
        finished(shop, id)
    monkeypatch.setattr(step_reader, "RECENT_MS", -60_000)
    for shape, id in ids.items():
        assert read_status(shop.client, id).done == STEPS[shape][1]
