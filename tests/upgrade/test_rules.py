"""Tests that logs of earlier feature levels replay to the state that their release had.

`record_rules.py` writes the recordings in `rules/`.
"""

import lzma

import msgspec
import pytest

from broker.core.shard import machine as machines
from broker.core.shard.rules import Rules
from broker.wire.features import NEWEST
from tests.upgrade.record_rules import FOLDER, Recording, apply_entry, lower_constants, new_shard

RULES = list(vars(Rules(0)))
with_each_rule = pytest.mark.parametrize("rule", RULES)


@pytest.fixture
def recording(rule, monkeypatch):
    data = lzma.decompress((FOLDER / f"{rule}.xz").read_bytes())
    found = msgspec.msgpack.decode(data, type=Recording)
    lower_constants(found.constants, monkeypatch.setattr)
    return found


def restored(checkpoint):
    machine = new_shard()
    machine.restore(checkpoint)
    return machine


def replays_as_recorded(recording, *, restarts=False):
    machine = new_shard()
    for entry in recording.entries:
        apply_entry(machine, entry)
        machine.check()
        if restarts:
            machine = restored(machine.snapshot())
    return machine.state_hash() == restored(recording.checkpoint).state_hash()


def test_each_rule_has_a_recording_and_holds_at_the_newest_level():
    assert {path.stem for path in FOLDER.iterdir()} == set(RULES)
    assert all(vars(Rules(NEWEST)).values())


@with_each_rule
@pytest.mark.parametrize("restarts", [False, True])
def test_log_replays_to_the_checkpoint_of_its_release(recording, restarts):
    assert replays_as_recorded(recording, restarts=restarts)


@with_each_rule
def test_log_replays_differently_if_its_rule_always_holds(rule, recording, monkeypatch):
    def forced(level):
        setattr(rules := Rules(level), rule, True)
        return rules

    monkeypatch.setattr(machines, "Rules", forced)
    assert not replays_as_recorded(recording)
