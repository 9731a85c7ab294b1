"""Commands and queries for queue settings, message states and transfers in golden scripts.

create q1 ttl_ms=100 dead_exchange=dead     any field of `QueueSettings`
publish 8.1 q1 ttl=50 due=700 key=3 dedup=a size=10     message options and body size
wake 8.2 q1 3.0 ...                         also: remove, move (exchange=, routing_key=)
revoke 8.3 3 4                              task keys
transferred 1 2 unroutable=3,4              transfer numbers
configure q1 topology=2 length_max=3
list q1                                     all messages, by state
transfers
"""

from collections.abc import Callable, Mapping
from typing import Any

import msgspec

from broker.core.shard.machine import ShardMachine
from broker.services.queues.machine import QueueMachine
from broker.wire import commands as c
from broker.wire.commands import command_id, index_of, offset_of
from broker.wire.queues import MessageState, Seen
from broker.wire.settings import QueueSettings

VERBS = ("remove", "wake", "move", "revoke", "transferred", "configure")
QUERIES = ("list", "transfers", "due", "find")


def settings_from(named: Mapping[str, str]) -> QueueSettings | None:
    """Return the queue settings in `named`, or None if it contains none."""
    known: dict[str, Any] = {}
    for name in QueueSettings.__struct_fields__:
        if name in named:
            text = named[name]
            value: Any = int(text) if text.isdecimal() else text
            known[name] = bool(value) if name == "single_active" else value
    return QueueSettings(**known) if known else None


def options_from(named: Mapping[str, str]) -> dict[str, Any] | None:
    options: dict[str, Any] = {}
    for word, option in (
        ("ttl", "ttl_ms"),
        ("dead_ttl", "dead_ttl_ms"),
        ("due", "not_before_ms"),
        ("window", "dedup_ms"),
    ):
        if word in named:
            options[option] = int(named[word])
    if "key" in named:
        options["key"] = int(named["key"])
    if "dedup" in named:
        options["dedup_id"] = named["dedup"]
    return options or None


def parse(
    verb: str, head: tuple[int, int, int], plain: list[str], named: Mapping[str, str]
) -> c.AnyCommand:
    match verb:
        case "remove":
            return c.Remove(*head, _queue(plain[0]), tuple(map(_id, plain[1:])))
        case "wake":
            return c.Wake(*head, _queue(plain[0]), tuple(map(_id, plain[1:])))
        case "move":
            ids = tuple(map(_id, plain[1:]))
            key = named.get("routing_key")
            return c.Move(*head, _queue(plain[0]), ids, named.get("exchange", ""), key)
        case "revoke":
            return c.Revoke(*head, tuple(map(int, plain)))
        case "transferred":
            unroutable = [int(each) for each in named.get("unroutable", "").split(",") if each]
            return c.Transferred(tuple(map(int, plain)), tuple(unroutable))
        case "configure":
            settings = settings_from(named) or QueueSettings()
            return c.Configure(_queue(plain[0]), settings, int(named["topology"]))
    raise ValueError(verb)


def run_query(machine: ShardMachine, verb: str, *words: str) -> list[str]:
    match verb:
        case "transfers":
            return [
                f"{each.number}: {_message(each.id)} of q{each.queue} to {each.exchange!r} with "
                f"{each.key!r}, {each.reason}, time {each.count}, at {each.at_ms}"
                for each in machine[QueueMachine].view.pending_transfers(0, 100)
            ] + [f"floor {machine[QueueMachine].view.transfer_floor}"]
        case "due":
            return [f"due {machine.due_ms()}"]
        case "find":
            found = machine[QueueMachine].view.find(int(words[0]))
            return [f"{_message(id)} of q{queue} {state}" for queue, id, state in found]
        case _:
            queue = _queue(words[0])
            return [
                f"{state}: {_message(seen.id)}{_more(seen)}"
                for state in MessageState
                for seen in machine[QueueMachine].view.browse(queue, state, None, 100)[0]
            ]


_SHOWN: Mapping[str, Callable[[Any], str]] = {
    "priority": str,
    "count": str,
    "due_ms": str,
    "expires_ms": str,
    "session": str,
    "consumer": str,
    "since": str,
    "reason": str,
    "revoked": str,
    "lost": str,
}


def _more(seen: Seen) -> str:
    """Format the fields of `seen` that differ from their defaults."""
    usual = Seen(0, seen.state, 0)
    values = msgspec.structs.asdict(seen)
    return "".join(
        f" {name}={text(values[name])}"
        for name, text in _SHOWN.items()
        if values[name] != getattr(usual, name)
    )


def _message(id: int) -> str:
    return f"{index_of(id)}.{offset_of(id)}"


def _id(word: str) -> int:
    index, offset = map(int, word.split("."))
    return command_id(index, offset)


def _queue(word: str) -> int:
    return int(word.removeprefix("q"))
