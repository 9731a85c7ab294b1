"""Tests that limits are replicated, so that differently configured replicas agree."""

from typing import get_args

import msgspec
import pytest

from broker.core.shard.contract import MachineState
from broker.core.shard.limits import Limits, limits_as_dict, validate_limit_changes
from broker.core.shard.machine import ShardMachine
from broker.server.services import MACHINES
from broker.wire import commands as c
from broker.wire import effects as e

LAW = Limits(queues_max=2, sessions_max=1)


def machine(limits: Limits, shard: int = 0) -> ShardMachine:
    return ShardMachine(MACHINES, shard=shard, shards=2, limits=limits, place=lambda vhost, name: 1)


def opening(number: int) -> c.SessionOpen:
    return c.SessionOpen("n1", 1, number, b"token of client%d" % number, "/", "", 5000, {})


def declare(session: int, seq: int) -> c.QueueDeclare:
    return c.QueueDeclare(session, seq, 0, f"q{seq}", 0, False, None)


def run(on: ShardMachine, entries: list[list[c.AnyCommand]]) -> list[e.Effect]:
    return [effect for i, each in enumerate(entries, 1) for effect in on.apply(i, i, each)]


def test_each_command_is_applied_by_exactly_one_state_machine() -> None:
    zero = machine(LAW)
    applied = [kind for each in zero._machines for kind in each.commands()]
    assert len(applied) == len(set(applied))
    assert {*applied, *get_args(c.UpkeepCommand)} == set(get_args(c.AnyCommand))
    assert zero._for_clients <= set(zero._operations)


def test_differently_configured_replicas_use_limits_from_log() -> None:
    session = 2 << 20
    entries: list[list[c.AnyCommand]] = [
        [c.SetLimits(limits_as_dict(LAW), founding=True)],
        [opening(1), opening(2)],
        [declare(session, seq) for seq in range(1, 5)],
        [c.SetLimits({"queues_max": 3})],
        [declare(session, seq) for seq in range(5, 8)],
    ]
    strict, lenient = machine(Limits(queues_max=1)), machine(Limits(queues_max=1000))
    effects = run(strict, entries)
    assert effects == run(lenient, entries)
    assert strict.state_hash() == lenient.state_hash()
    refused = [effect.seq for effect in effects if isinstance(effect, e.Refuse)]
    assert refused == [3, 4, 6, 7]
    assert len([effect for effect in effects if isinstance(effect, e.SessionRefused)]) == 1


def test_restore_uses_checkpoint_limits_or_falls_back_to_settings() -> None:
    one, other = machine(Limits()), machine(Limits(queues_max=7))
    old = msgspec.msgpack.decode(other.snapshot())[: MachineState.__struct_fields__.index("limits")]
    one.apply(1, 1, [c.SetLimits(limits_as_dict(LAW), founding=True)])
    other.restore(one.snapshot())
    assert (other.limits, other.limits_index) == (LAW, 1)
    other.restore(msgspec.msgpack.encode(old))
    assert (other.limits, other.limits_index) == (Limits(queues_max=7), 0)


def test_limits_are_initialized_once_and_changed_individually() -> None:
    on = machine(Limits())
    on.apply(1, 1, [c.SetLimits(limits_as_dict(LAW), founding=True)])
    on.apply(2, 2, [c.SetLimits({"queues_max": 9}), c.SetLimits({"exchanges_max": 8})])
    on.apply(3, 3, [c.SetLimits(limits_as_dict(Limits()), founding=True)])
    assert on.limits == Limits(queues_max=9, sessions_max=1, exchanges_max=8)
    assert on.limits_index == 2


def test_data_shard_follows_metadata_limits_and_ignores_stale_ones() -> None:
    on = machine(Limits(queues_max=5), shard=1)
    on.apply(1, 1, [c.SetLimits(limits_as_dict(LAW), topology=40)])
    on.apply(2, 2, [c.SetLimits(limits_as_dict(Limits()), topology=39)])
    assert (on.limits, on.limits_index) == (LAW, 40)
    on.apply(3, 3, [c.SetLimits({"queues_max": 0, "no_such": 3, "sessions_max": 4}, topology=41)])
    assert on.limits == Limits(queues_max=2, sessions_max=4)


@pytest.mark.parametrize("changes", [{"queues_max": 0}, {"queues_max": 1 << 60}, {"shards": 3}])
def test_invalid_limit_is_named_in_error(changes: dict[str, int]) -> None:
    assert next(iter(changes)) in validate_limit_changes(changes)
    assert not validate_limit_changes({"queues_max": 1})
