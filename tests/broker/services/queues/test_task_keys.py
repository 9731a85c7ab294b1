import random
from array import array

import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker.services.queues import task_key_index, task_keys
from broker.services.queues.task_keys import TaskKeyLog, restore_task_key_log
from tests.support.allocations import peak_bytes

# Few distinct byte values, so that a key often matches across the boundary of two others.
KEYS = st.lists(st.sampled_from([0, 1, 255]), min_size=8, max_size=8).map(
    lambda parts: int.from_bytes(bytes(parts), "little")
) | st.sampled_from([0, 1, 1 << 56, (1 << 64) - 1])
STEPS = st.lists(
    st.tuples(st.sampled_from(["append", "append", "append", "die", "compact", "restore"]), KEYS),
    max_size=150,
)


@pytest.fixture(autouse=True)
def small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(task_keys, "STEP", 3)
    monkeypatch.setattr(task_keys, "_COMPACTION_MIN", 6)
    monkeypatch.setattr(task_keys, "INDEX_STEP", 4)
    monkeypatch.setattr(task_keys, "SCANNED_MAX", 2)
    monkeypatch.setattr(task_key_index, "_BUCKETS", 4)


@pytest.mark.parametrize("alive", [range(1, 11), range(2, 11, 2), range(1, 4), range(0)])
@pytest.mark.parametrize("steps_before", [0, 2])
def test_capture_ignores_later_compaction(alive: range, steps_before: int) -> None:
    log = TaskKeyLog()
    for id in range(1, 11):
        log.append(id, 100 + id)
    for step in range(4):
        if step == steps_before:
            expected, size, pieces = b"".join(log.capture()), log.packed_bytes, log.capture()
        log.compact(lambda low, high: [id for id in alive if low <= id <= high])
    log.append(11, 111)
    assert len(log) == len(alive) + 1
    assert b"".join(pieces) == expected and len(expected) == size


@given(STEPS, st.integers(0, 1), st.integers(1, 20))
def test_every_live_message_is_found_by_its_task_key(
    steps: list[tuple[str, int]], few: int, gap: int
) -> None:
    log, alive, dead = TaskKeyLog(), dict[int, int](), dict[int, int]()
    newest = 0

    def between(low: int, high: int) -> array[int]:
        return array("Q", [id for id in alive if low <= id <= high])

    for step, key in steps:
        if step == "append":
            newest += gap
            log.append(newest, key)
            alive[newest] = key
        elif step == "die" and alive:
            id = sorted(alive)[key % len(alive)]
            dead[id] = alive.pop(id)
        elif step == "compact" and log.needs_compaction:
            log.compact(between)
        elif step == "restore":
            packed = b"".join(log.capture())
            log = restore_task_key_log(packed)
            assert b"".join(log.capture()) == packed
        for sought in {key, *list(alive.values())[:3]}:
            found = log.find_any([sought])
            assert found == sorted(set(found))
            assert {id for id in found if id in alive} == {i for i in alive if alive[i] == sought}
            assert all(dead[id] == sought for id in found if id not in alive)
    keys = {*alive.values(), *dead.values()}
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(task_keys, "_SEPARATE_SEARCH_MAX", few * 1000)
        found = log.find_any(keys)
    assert found == sorted(id for key in keys for id in log.find_any([key]))
    assert [id for id in found if id in alive] == sorted(alive)


@given(STEPS)
def test_restored_key_log_behaves_like_original(
    steps: list[tuple[str, int]],
) -> None:
    """Otherwise, a replica restored from a snapshot would diverge."""
    one, other, alive = TaskKeyLog(), TaskKeyLog(), set[int]()
    newest = 0
    for step, key in steps:
        if step == "append":
            newest += 1
            one.append(newest, key)
            other.append(newest, key)
            if key & 1:
                alive.add(newest)
        elif step == "compact":
            assert one.needs_compaction == other.needs_compaction
            if one.needs_compaction:
                one.compact(lambda low, high: [id for id in alive if low <= id <= high])
                other.compact(lambda low, high: [id for id in alive if low <= id <= high])
        elif step == "restore":
            other = restore_task_key_log(b"".join(one.capture()))
        assert b"".join(one.capture()) == b"".join(other.capture())
        assert len(one) == len(other)
        assert (
            restore_task_key_log(b"".join(one.capture())).needs_compaction == one.needs_compaction
        )


def test_key_log_size_is_at_most_about_twice_number_of_live_messages(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(task_keys, "STEP", 64)
    monkeypatch.setattr(task_keys, "_COMPACTION_MIN", 128)
    log, looked_at = TaskKeyLog(), 0
    waiting = 500

    def between(low: int, high: int) -> array[int]:
        nonlocal looked_at
        looked_at += high - low + 1
        return array("Q", range(max(low, newest - waiting), high + 1))

    for newest in range(20_000):
        log.append(newest, newest * 31)
        if log.needs_compaction:
            log.compact(between)
        assert len(log) <= 2 * waiting + 300
        assert len(log._ids) <= 2 * waiting + 600  # including the gap
    assert looked_at < 2.5 * 20_000
    assert log.find_any([19_990 * 31]) == [19_990]
    assert log.find_any([100 * 31]) == []


@pytest.mark.parametrize("seed", range(20))
def test_search_result_does_not_depend_on_progress_of_index(seed: int) -> None:
    """Revocations are applied with these results, and each replica indexes at its own pace."""
    rng, log, alive = random.Random(seed), TaskKeyLog(), set[int]()
    keys = [rng.getrandbits(64) & ~(rng.getrandbits(1) * 0xFF_FFFF) for _ in range(12)]
    for id in range(400):
        if rng.random() < 0.9:  # a message may have no task key
            log.append(id, rng.choice(keys))
        alive.add(id)
        if rng.random() < 0.4:
            alive.discard(rng.randrange(id + 1) if seed % 2 else min(alive))
        if log.needs_compaction and rng.random() < 0.8:
            log.compact(lambda low, high: [each for each in alive if low <= each <= high])
        if rng.random() < 0.1:
            log.extend_index()
        if rng.random() < 0.2:
            numbers, key = array("Q", b"".join(log.capture()))[3:], rng.choice(keys)
            entries = zip(numbers[: len(log)], numbers[len(log) :], strict=True)
            assert log.find_any([key]) == [each for each, stored in entries if stored == key]
        indexed = 0 if log._index is None else len(log._index)
        assert indexed + log.unindexed == len(log)


def test_search_of_indexed_backlog_examines_few_entries(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.undo()
    rng, log = random.Random(1), TaskKeyLog()
    keys = [rng.getrandbits(64) for _ in range(100_000)]
    for id, key in enumerate(keys):
        log.append(id, key)
    assert log.unindexed == 100_000  # publishing does not index
    log.extend_index()
    assert log.unindexed == 100_000 - task_keys.INDEX_STEP
    log.extend_index()
    compared, has = [], TaskKeyLog._has
    monkeypatch.setattr(TaskKeyLog, "_has", lambda *args: compared.append(args) or has(*args))
    monkeypatch.delattr(TaskKeyLog, "_search")
    assert [log.find_any([key]) for key in keys[::100]] == [[id] for id in range(0, 100_000, 100)]
    assert len(compared) < 1200


def test_index_is_released_once_backlog_is_gone() -> None:
    log = TaskKeyLog()
    for id in range(10):
        log.append(id, id)
    assert log.find_any([1]) == [1] and log._index is not None
    while log.needs_compaction:
        log.compact(lambda low, high: [9] if high >= 9 else [])
    assert log._index is None and log.find_any([9]) == [9]


def test_compaction_after_finished_capture_does_not_copy_log() -> None:
    log = TaskKeyLog()
    for id in range(10_000):
        log.append(id, id)
    b"".join(log.capture())
    assert peak_bytes(lambda: log.compact(lambda low, high: [high])) < 10_000
