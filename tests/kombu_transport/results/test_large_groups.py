"""Tests that the work of reading a group's results is proportional to its size."""

import random
import uuid
from collections import Counter
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest
from celery import Celery, states
from celery.result import GroupResult, denied_join_result

from broker.client import Client
from broker.client.results import Asked, Results
from kombu_transport.results import chord_repair, chords, consumer, member_states, removed_tasks
from tests.kombu_transport.results.support import app_on_cluster
from tests.support import results_app as tasks
from tests.support.cluster import Cluster
from tests.support.entry_points import entry_points_installed

pytestmark = pytest.mark.slow

BATCH = 20
SIZE = 20 * BATCH


@pytest.fixture(scope="module")
def app(single: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Celery]:
    with (
        entry_points_installed(tmp_path_factory.mktemp("installed")),
        app_on_cluster(single.url) as app,
    ):
        yield app


@pytest.fixture
def clock(app: Celery, monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """Shrink the prefetched batches, and let the test decide when they expire."""
    clock = SimpleNamespace(now=1e9)
    monkeypatch.setattr(member_states, "time", SimpleNamespace(monotonic=lambda: clock.now))
    monkeypatch.setattr(member_states, "PREFETCH_STATES_MAX", BATCH)
    monkeypatch.setattr(app.backend, "_member_states", member_states.MemberStates(app.backend))
    return clock


@pytest.fixture
def reads(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """Count the read requests that this process sends, and their keys."""
    counts, get_many = Counter[str](), Results.get_many

    def counting(self: Results, keys: Any, **options: Any) -> Any:
        counts.update(requests=1, keys=len(keys))
        return get_many(self, keys, **options)

    monkeypatch.setattr(Results, "get_many", counting)
    return counts


def new_group(app: Celery, size: int = SIZE, finished: slice = slice(0)) -> GroupResult:
    members = [app.AsyncResult(uuid.uuid4().hex) for _ in range(size)]
    with app.backend._writer:
        for member in members[finished]:
            app.backend.store_result(member.id, member.id, states.SUCCESS)
    return app.GroupResult(uuid.uuid4().hex, members)


@pytest.mark.parametrize("finished", [slice(0), slice(0, SIZE, 2), slice(SIZE)], ids=str)
@pytest.mark.parametrize("step", [1, -1])
def test_pass_over_group_reads_members_in_batches(clock, app, reads, finished, step):
    earlier, group = new_group(app), new_group(app, finished=finished)
    succeeded = []
    for member in group.results[::step]:
        clock.now += member_states.PREFETCH_TTL_S / (3 * BATCH)  # the pass outlasts its first batch
        succeeded += [member] if member.successful() else []
    assert succeeded[::step] == group.results[finished]
    assert reads["keys"] <= SIZE + 2 * BATCH
    assert reads["requests"] <= SIZE // BATCH + 2
    assert len(earlier) == SIZE


@pytest.mark.parametrize("is_shuffled", [False, True])
def test_slow_pass_over_group_limits_unused_prefetches(clock, app, reads, is_shuffled):
    members = list(new_group(app, SIZE // 2))
    if is_shuffled:
        random.Random(1).shuffle(members)
    for member in members:
        clock.now += 2 * member_states.PREFETCH_TTL_S
        assert not member.ready()
    assert reads["keys"] <= 3 * len(members) + BATCH


def test_batches_grow_again_after_polling_with_ready(clock, app, reads):
    group = new_group(app)
    for _ in range(20):
        clock.now += 2 * member_states.PREFETCH_TTL_S
        assert not group.ready()
    assert reads["keys"] <= 3 * 20 + BATCH
    reads.clear()
    clock.now += 2 * member_states.PREFETCH_TTL_S
    assert group.completed_count() == 0
    assert reads["requests"] <= SIZE // BATCH + 5


@pytest.mark.parametrize(("parts", "checks"), [(BATCH, 12), (4 * BATCH, 3)])
def test_wait_for_chord_polls_parts_at_constant_rate(app, monkeypatch, parts, checks):
    monkeypatch.setattr(consumer, "PARENTS_PER_INTERVAL", BATCH)
    body, calls = app.AsyncResult(uuid.uuid4().hex, parent=new_group(app, parts)), []

    def twelve_intervals(_: Any, timeout: Any, on_interval: Any) -> Iterator[None]:
        for tick in range(12):
            yield
            calls.append(tick)
            on_interval()

    checked_at: list[int] = []
    waiter = app.backend.result_consumer
    monkeypatch.setattr(waiter, "drain_events_until", twelve_intervals)
    list(waiter._wait_for_pending(body, on_interval=lambda: checked_at.append(calls[-1])))
    assert checked_at == list(range(0, 12, 12 // checks))


def test_wait_for_large_chord_raises_error_of_part(app, monkeypatch):
    monkeypatch.setattr(consumer, "PARENTS_PER_INTERVAL", BATCH)
    header = new_group(app, 2 * BATCH)
    body = app.AsyncResult(uuid.uuid4().hex, parent=header)

    def fail_last_part() -> None:
        app.backend.store_result(header[-1].id, KeyError("part"), states.FAILURE)

    with pytest.raises(KeyError, match="part"):
        body.get(timeout=30, on_interval=lambda *_: fail_last_part())


def test_stored_results_of_nested_header_are_read_before_the_join(app, reads, monkeypatch):
    """With a join timeout this short, the join fails if it has anything left to receive."""
    inner, outer = (new_group(app, finished=slice(SIZE)) for _ in range(2))
    app.backend.apply_chord((outer.id, [*outer, inner]), {})
    monkeypatch.setitem(app.conf, "result_chord_join_timeout", 1e-9)
    values = app.backend._header_values(outer.id, "", None, 1, [])
    assert values == [*(each.id for each in outer), [each.id for each in inner]]
    assert reads["requests"] == 2  # the header and its results


def test_nested_header_is_joined_although_another_thread_forbids_it(app, monkeypatch):
    inner, outer = (new_group(app, finished=slice(SIZE)) for _ in range(2))
    app.backend.apply_chord((outer.id, [inner]), {})
    monkeypatch.setattr(chords, "allow_join_result", denied_join_result)
    assert app.backend._header_values(outer.id, "", None, 1, []) == [[each.id for each in inner]]


def test_poll_of_revoked_group_checks_its_own_members(app, reads, monkeypatch):
    monkeypatch.setattr(removed_tasks, "CHECKED_MAX", BATCH)
    monkeypatch.setattr(removed_tasks, "TIMEOUT_S", 30.0)
    earlier = new_group(app)
    revoked = tasks.group(tasks.add.s(n, 0) for n in range(2 * BATCH))()
    app.backend.client.revoke_tasks(each.id for each in revoked)
    reads.clear()
    assert removed_tasks.PolledTasks().check(app.backend, [revoked[0].id])
    assert reads["keys"] == BATCH
    stored = app.backend.mget(app.backend.get_key_for_task(each.id) for each in revoked)
    assert [each is not None for each in stored] == [True] * BATCH + [False] * BATCH
    assert len(earlier) == SIZE


def test_repair_of_large_chord_is_written_in_batches(app, monkeypatch):
    monkeypatch.setattr(chord_repair, "WRITES_PER_BATCH", BATCH)
    unconfirmed, submit, wait = [0], Results._submit, Asked.wait

    def counting_submit(*args: Any) -> Any:
        unconfirmed.append(unconfirmed[-1] + 1)
        return submit(*args)

    def counting_wait(*args: Any) -> Any:
        unconfirmed.append(unconfirmed[-1] - 1)
        return wait(*args)

    monkeypatch.setattr(Results, "_submit", counting_submit)
    monkeypatch.setattr(Asked, "wait", counting_wait)
    outcomes = [states.SUCCESS, states.REVOKED] * (2 * BATCH + 1)
    parts = [app.backend.encode([{}, str(n), each, n]).encode() for n, each in enumerate(outcomes)]
    repair = chord_repair.ChordRepair(app.backend, uuid.uuid4().hex)
    repair.prepare({}, parts, 60.0)
    assert (max(unconfirmed), unconfirmed[-1]) == (BATCH, 0)
    assert app.backend.client.results.chord_values(repair.key) == parts[::2]
    assert repair.gap_of(str(len(parts) - 1)) == [len(parts) - 1]


def test_removed_tasks_are_browsed_in_small_pages(app, monkeypatch):
    monkeypatch.setattr(removed_tasks, "TIMEOUT_S", 30.0)
    count, client, sizes = removed_tasks.BROWSED_MAX + 1, app.backend.client, []
    ids = [each.id for each in tasks.group(tasks.add.s(n, 0) for n in range(count))()]
    client.revoke_tasks(ids)
    browse = Client.browse

    def counting(*args: Any, ids: Any, **options: Any) -> Any:
        sizes.append(len(ids))
        return browse(*args, ids=ids, **options)

    monkeypatch.setattr(Client, "browse", counting)
    assert removed_tasks.find_removed_tasks(client, ids).keys() == set(ids)
    assert sizes == [removed_tasks.BROWSED_MAX, 1]
