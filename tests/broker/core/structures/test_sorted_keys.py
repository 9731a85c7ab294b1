"""Property test that compares the packed `KeyTable` with a dict, using very small chunks."""

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker.core.structures import key_table as key_table
from broker.core.structures.key_table import KeyEntry, KeyTable

pytestmark = pytest.mark.slow

KEYS = st.text("ab\0\xff", max_size=4).map(lambda text: text.encode("latin-1"))
NUMBERS = st.none() | st.sampled_from([0, 1, -1, (1 << 63) - 1, 1 - (1 << 63)])
ENTRIES = st.builds(KeyEntry, st.integers(0, 5), NUMBERS, st.integers(0, 6))
STEPS = st.one_of(
    st.tuples(st.just("put"), KEYS, ENTRIES),
    st.tuples(st.just("remove"), KEYS),
    st.tuples(st.just("cut"), KEYS),
    st.tuples(st.just("due"), st.integers(0, 7), st.integers(1, 9)),
    st.tuples(st.just("restart")),
)


@given(
    st.dictionaries(KEYS, ENTRIES, max_size=20),
    st.lists(STEPS, max_size=40),
    st.integers(1, 5),
    KEYS,
)
def test_key_table_behaves_like_sorted_map(
    model: dict[bytes, KeyEntry], steps: list[tuple[object, ...]], most: int, begin: bytes
) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(key_table, "CHUNK_MAX", most)
        table = KeyTable()
        for key, entry in model.items():
            table.put(key, entry)
        for step in steps:
            match step:
                case "put", bytes(key), KeyEntry() as entry:
                    table.put(key, entry)
                    model[key] = entry
                case "remove", bytes(key):
                    if model.pop(key, None) is not None:
                        table.remove(key)
                case "cut", bytes(prefix):
                    gone = {key: model.pop(key) for key in list(model) if key.startswith(prefix)}
                    cut = table.pop_prefix(prefix)
                    cut.check()
                    assert list(cut) == sorted(gone.items())
                case "due", int(now_ms), int(limit):
                    times = [entry.expires_ms for entry in model.values() if entry.expires_ms]
                    over = [key for key in model if 0 < model[key].expires_ms <= now_ms]
                    found = table.expired_keys(now_ms, limit)
                    assert len(found) == min(len(over), limit)
                    assert set(found) <= set(over) and len(set(found)) == len(found)
                    wake_ms = table.next_expiry_ms() or math.inf
                    assert wake_ms <= min(times, default=math.inf)
                    assert over or wake_ms > now_ms
                case _:
                    packed = table.packed()
                    table = KeyTable(packed)
                    assert table.packed() == packed
            table.check()
            assert len(table) == len(model)
        assert list(table) == sorted(model.items())
        assert list(table.keys_from(begin)) == sorted(key for key in model if key >= begin)
        assert all(table.get(key) == model.get(key) for key in (begin, *model))
        plain = [each.version for each in model.values() if each.version and each.number is None]
        assert sorted(table.plain_versions()) == sorted(plain)
        first = [key[:1] for key in model]
        assert table.count_by(lambda key: key[:1]) == {each: first.count(each) for each in first}
