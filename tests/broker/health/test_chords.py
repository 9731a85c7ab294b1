"""Tests the warning for chords that have all of their parts but have not ended."""

import itertools
import json

import pytest

from broker import protocol as p
from broker.health import run_health_checks
from broker.services.results import stalled_chords
from broker.services.results.chords import ChordTable
from broker.tasks.model.chord_keys import CHORD_KEY, KEY_FIELD
from tests.broker.three_nodes import CLIENT, NODES, ThreeNodes, hello

UNCLAIMED = "All parts of chord g finished 6m ago, but no worker has claimed it."


class Site:
    def __init__(self, **options):
        self.cluster, self._seqs = ThreeNodes(**options), itertools.count(1)
        self.cluster.run(20)
        (self.session,) = (e.session for e in self.cluster.send(hello()) if type(e) is p.Welcome)

    def send(self, kind, *args, **options):
        self.cluster.send(kind(next(self._seqs), *args, **options))
        self.cluster.run(3)

    def count(self, id, *parts, size=2, ttl_ms=0):
        value = json.dumps([{KEY_FIELD: CHORD_KEY + id}]).encode()
        for part in parts:
            self.send(p.AddChordPart, CHORD_KEY + id, part, value, size=size, ttl_ms=ttl_ms)

    def skip(self, seconds):
        self.cluster.clocks = {n: self.cluster.clocks.get(n, 0) + 1000 * seconds for n in NODES}
        clocks = [each._cluster for each in self.cluster.engines.values()]
        until_ms = self.cluster.now_ms + self.cluster.clocks["n1"]
        self.cluster.run_until(lambda: all(each.unix_ms >= until_ms for each in clocks))
        self.cluster.run(3)

    def lose_worker(self):
        self.cluster.lose("n1", CLIENT)
        self.cluster.run_until(
            lambda: self.session not in self.cluster.leader_replica(1).machine.sessions
        )

    def warnings(self, nodes=NODES):
        signs = {name: self.cluster.engines[name].status().signs for name in nodes}
        found = run_health_checks(self.cluster.engines["n1"].status(), signs)
        return [each.text for each in found if each.name == "RaftMQChordStalled"]


def test_warning_starts_five_minutes_after_the_last_part_and_ends_with_the_chord():
    site = Site()
    site.count("g", "a")
    site.skip(3600)
    site.count("g", "b")
    site.skip(280)
    site.count("g", "b")
    assert site.warnings() == []
    site.skip(20)
    claim = f"session {site.session}, which has claimed it, has not finished it"
    assert site.warnings() == [f"All parts of chord g finished 5m ago, but {claim}."]
    site.send(p.EndChord, CHORD_KEY + "g")
    assert site.warnings() == []


def test_warning_ends_when_the_chord_expires():
    site = Site()
    site.count("g", "a", "b", ttl_ms=600_000)
    site.lose_worker()
    site.skip(360)
    assert site.warnings() == [UNCLAIMED]
    site.skip(300)
    assert site.warnings() == []


def test_chord_that_has_grown_is_not_stalled():
    site = Site()
    site.count("g", "a", "b")
    site.send(p.GrowChord, CHORD_KEY + "g", "c")
    site.skip(360)
    assert site.warnings() == []


def test_checkpoint_keeps_the_age_and_order_of_chords():
    site = Site()
    site.count("later", "a")
    site.count("g", "a")
    site.skip(3600)
    site.count("g", "b")
    site.skip(240)
    site.count("later", "b")
    site.skip(120)
    site.count("open", "a")
    site.lose_worker()
    for engine in site.cluster.engines.values():
        machine = engine.shards[1].machine
        machine.restore(machine.snapshot())
    assert site.warnings() == [UNCLAIMED]


@pytest.mark.parametrize(("limit", "more"), [(4, "2 more chords"), (2, "At least 1 more chord")])
def test_further_chords_are_counted_up_to_a_limit(monkeypatch, limit, more):
    monkeypatch.setattr(stalled_chords, "COUNTED_MAX", limit)
    site = Site()
    for id in "ghi":
        site.count(id, "a", "b")
    site.lose_worker()
    site.skip(360)
    monkeypatch.delattr(ChordTable, "items")  # a status must not visit every chord
    assert site.warnings() == [f"{UNCLAIMED} {more} stalled later."]


def test_chord_is_not_named_after_a_key_that_is_not_its_own():
    site = Site()
    value = json.dumps([{KEY_FIELD: CHORD_KEY + "other"}]).encode()
    site.send(p.AddChordPart, "plain", "a", value, size=1)
    site.lose_worker()
    site.skip(360)
    assert site.warnings() == [UNCLAIMED.replace("chord g", "a chord in shard 1")]


def test_followers_do_not_report():
    site = Site()
    site.count("g", "a", "b")
    site.lose_worker()
    site.skip(360)
    leader = site.cluster.leader_of(1)
    followers = [name for name in NODES if name != leader]
    assert site.warnings(followers) == []
