"""Tests for how commands are assigned to the state machines of a shard."""

from typing import get_args

from broker.config import Config
from broker.core.shard.opening import new_machine
from broker.server.services import MACHINES
from broker.wire.base import UpkeepCommand
from broker.wire.commands import AnyCommand


def test_every_command_has_exactly_one_owner() -> None:
    machine = new_machine(Config(node_id="n1"), MACHINES, 0)  # shard 0 has every state machine
    owned = [command for kind in MACHINES for command in machine[kind].commands()]
    assert len(owned) == len(set(owned))
    assert {*owned, *get_args(UpkeepCommand)} == set(get_args(AnyCommand))
    assert not {*owned} & {*get_args(UpkeepCommand)}
