"""A session on shard 0, and a reference implementation of topic matching."""

from typing import Any

from broker.core.metadata.machine import MetadataMachine
from broker.core.metadata.topics import Words
from broker.core.shard.limits import Limits
from broker.core.shard.machine import ShardMachine
from broker.server.services import MACHINES
from broker.wire import commands as c
from broker.wire import effects as e
from broker.wire.commands import command_id

SHARDS = 4


def place(vhost: str, name: str) -> int:
    return len(vhost + name) % SHARDS


class Client:
    """Session on shard 0 with its own sequence numbers; several can share a state machine."""

    def __init__(self, machine: ShardMachine, vhost: str = "/") -> None:
        self.machine = machine
        self.vhost = vhost
        self.seq = 0
        token = str(machine.applied).encode()
        machine.apply(
            machine.applied + 1, 0, [c.SessionOpen("n", 1, 1, token, vhost, "guest", 5000, {})]
        )
        self.session = command_id(machine.applied, 0)

    def head(self) -> tuple[int, int, int]:
        self.seq += 1
        return self.session, self.seq, 0

    def apply(self, command: c.AnyCommand) -> list[e.Effect]:
        return self.machine.apply(self.machine.applied + 1, 0, [command])

    def answer(self, command: c.AnyCommand) -> Any:
        """Apply `command`; return None if confirmed, the code if rejected, or the reply."""
        for effect in self.apply(command):
            match effect:
                case e.Confirm():
                    return None
                case e.Refuse():
                    assert effect.text
                    return effect.code
                case e.Reply():
                    return effect.value
        raise AssertionError("no answer")

    def exchange(self, name: str, kind: str = "direct", **named: Any) -> Any:
        fields = {"durable": True, "auto_delete": False, "internal": False, "passive": False}
        fields |= {"arguments": None, **named}
        return self.answer(c.ExchangeDeclare(*self.head(), name, kind, **fields))

    def queue(self, name: str, flags: int = 0, passive: bool = False, **arguments: Any) -> Any:
        return self.answer(c.QueueDeclare(*self.head(), name, flags, passive, arguments))

    def bind(self, queue: str, exchange: str, key: str, **arguments: Any) -> Any:
        return self.answer(c.Bind(*self.head(), queue, exchange, key, arguments))

    def unbind(self, queue: str, exchange: str, key: str, **arguments: Any) -> Any:
        return self.answer(c.Unbind(*self.head(), queue, exchange, key, arguments))

    def delete_exchange(self, name: str, if_unused: bool = False) -> Any:
        return self.answer(c.ExchangeDelete(*self.head(), name, if_unused))

    def route(self, exchange: str, key: str) -> list[str] | None:
        """Return the names of the destination queues, or None if the exchange does not exist."""
        topology = self.machine[MetadataMachine].topology
        targets = topology.route(self.vhost, exchange, key)
        if targets is None:
            return None
        records = [topology.queue_by_id(queue) for _, queue in targets]
        for record, (shard, _) in zip(records, targets, strict=True):
            assert record is not None and record.shard == shard
        return [record.name for record in records if record is not None]


def shard0(**limits: int) -> ShardMachine:
    return ShardMachine(MACHINES, shard=0, shards=SHARDS, limits=Limits(**limits), place=place)


def by_definition(pattern: Words, key: Words) -> bool:
    """Match `key` against `pattern` by trying every expansion of the wildcards."""
    if not pattern:
        return not key
    first, rest = pattern[0], pattern[1:]
    if first == "#":
        return any(by_definition(rest, key[skip:]) for skip in range(len(key) + 1))
    return bool(key) and first in ("*", key[0]) and by_definition(rest, key[1:])
