"""Tests that a full result store evicts its oldest results instead of rejecting new ones."""

import pytest

from broker.services.results.machine import SEARCHED_MAX
from broker.services.results.routes import group_digest, key_digest, part_digest
from broker.wire import commands as c
from broker.wire.base import UpgradeFinalize
from broker.wire.features import NEWEST
from tests.broker.services.results.twin_store import Store


@pytest.mark.parametrize("kind", [{"final": True}, {"final": False}])
def test_oldest_result_is_evicted_for_new_one(kind):
    store = Store(3)
    assert store.put(*"abc", **kind) == [] and store.present("abc") == "abc"
    assert store.put("d", **kind) == [] and store.present("abcd") == "bcd"
    assert store.results.sizes() == {"results": 3, "results_archived": 0, "results_evicted": 1}
    assert store.machine.count_between(0, 1 << 62) == 3


def test_least_recently_written_result_is_evicted_first():
    store = Store(3)
    store.put(*"abc")
    store.put("a", final=True)
    store.put("d")
    assert store.present("abcd") == "acd"


def test_non_task_values_counters_and_open_chords_are_not_evicted():
    store, group = Store(5), group_digest("/", "g")
    store.put("s", final=True, of_task=False)
    store.apply(c.ResultIncrement(*store.head(), key_digest("/", "n"), 1, 0))
    store.apply(c.ChordPart(*store.head(), group, part_digest("1"), 0, 3, 0, b""))
    assert store.put(*"abc") == [] and store.present("snabc") == "snc"
    assert store.apply(c.ChordPart(*store.head(), group, part_digest("2"), 1, 3, 0, b"")) == []
    assert store.results.progress(group)[0] == 2
    (rejection,) = store.put("t", of_task=False)
    assert "results_per_shard_max" in rejection.text and store.present("snt") == "sn"


def test_open_chords_leave_room_for_recent_results():
    store = Store(32)

    def open_chord(number):
        group = group_digest("/", str(number))
        return store.apply(c.ChordPart(*store.head(), group, part_digest("1"), 0, 2, 0, b""))

    assert not any(map(open_chord, range(16)))
    assert store.put(*"abcdefg") == [] and store.present("abcdefg") == "cdefg"
    assert open_chord(16) and store.present("abcdefg") == "cdefg"


def test_pre_upgrade_results_are_evicted_only_if_final(monkeypatch):
    """The limit is about 4,000, so each eviction removes four results."""
    monkeypatch.setattr("broker.services.results.machine.KEPT_MAX", 0)
    store = Store(SEARCHED_MAX + 7, level=0)
    store.put(*map(str, range(SEARCHED_MAX)), "s")
    store.put(*"abcdef", final=True)
    store.apply(UpgradeFinalize(int(NEWEST)))
    assert store.put("x") == [] and store.present("sabcdefx") == "sabcdefx"
    assert store.put("y") == [] and store.present("sabcdefxy") == "sefxy"
    assert len(store.results) == SEARCHED_MAX + 5
