import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker.core.structures import entry_times as structures_entry_times
from broker.core.structures.entry_times import RESOLUTION_MS, SAMPLES_MAX, EntryTimes

ENTRIES = st.lists(
    st.tuples(
        st.integers(1, 50),
        st.sampled_from([0, 0, 1, 30, 400, 999, 1000, 5000]) | st.integers(0, 10**9),
    ),
    max_size=60,
)


@given(ENTRIES)
def test_entry_time_is_accurate_to_resolution(steps: list[tuple[int, int]]) -> None:
    entry_times, times = EntryTimes(), dict[int, int]()
    index = now = 0
    for indexes, ms in steps:
        index, now = index + indexes, now + ms
        entry_times.record(index, now)
        times[index] = now
    for index, time in times.items():
        assert abs(entry_times.time_of_index(index) - time) < RESOLUTION_MS
    assert EntryTimes(entry_times.packed()).packed() == entry_times.packed()
    if not times:
        assert entry_times.time_of_index(5) == 0
        return
    assert entry_times.time_of_index(0) == entry_times.time_of_index(min(times))
    assert entry_times.time_of_index(max(times) + 9) == max(times.values())


def test_restored_entry_times_behave_like_original(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(structures_entry_times, "SAMPLES_MAX", 64)
    monkeypatch.setattr(structures_entry_times, "_THINNED_MAX", 48)
    chance = random.Random(3)
    one, other = EntryTimes(), EntryTimes()
    index = now = 0
    for _ in range(3000):
        index, now = index + chance.randint(1, 9), now + chance.choice((0, 40, 700, 9000))
        one.record(index, now)
        other.record(index, now)
        if chance.random() < 0.05:
            other = EntryTimes(one.packed())
        assert one.packed() == other.packed()
        assert len(one) <= 64


@pytest.mark.slow
@pytest.mark.parametrize(
    ("pause_ms", "days"), [(50, 0.25), (400, 30), (20_000, 400), (1_000_000, 4000)]
)
def test_entry_times_stay_bounded_in_size_by_storing_old_times_less_precisely(
    pause_ms: int, days: float
) -> None:
    """Entries arrive in bursts between pauses; the error is that of a message's reported age."""
    chance = random.Random(7)
    entry_times, seen = EntryTimes(), list[tuple[int, int]]()
    index, now, end = 0, 10**12, 10**12 + int(days * 86_400_000)
    while now < end:
        for _ in range(5):
            index, now = index + chance.randint(1, 1000), now + chance.randint(0, 100)
            entry_times.record(index, now)
            if chance.random() < 0.01:
                seen.append((index, now))
        now += chance.randint(0, 2 * pause_ms)
        if days > 1 and chance.random() < 0.01:
            now += int(days * 3_600_000) // 24
    assert 2000 < len(entry_times) <= SAMPLES_MAX
    assert len(seen) > 50
    for index, time in seen:
        error = abs(entry_times.time_of_index(index) - time)
        assert error <= max(RESOLUTION_MS, (now - time) // 100), (index, now - time, error)
