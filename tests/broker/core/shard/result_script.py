"""Result store commands and queries for golden scripts (see `script`).

put 8.1 a [ttl=60] [final] [over]     over: overwrite even a final value
forget 8.2 a        expire 8.3 a ttl=60        increment 8.4 n by=2 [ttl=60]
start 8.5 g [size=2] [ttl=60]         part 8.6 g x [index=0] [size=2] [ttl=60]
grow 8.7 g y [ttl=60]                 end 8.8 g
key a               the value of a key         chord g     the IDs of the chord's parts
"""

from broker.core.shard.machine import ShardMachine
from broker.services.results.machine import ResultMachine
from broker.services.results.routes import group_digest, key_digest, part_digest
from broker.wire import commands as c
from broker.wire import effects as e
from broker.wire.commands import index_of, offset_of

NAMES = "abcdefghijklmnopqrstuvwxyz"
_KEYS = {key_digest("/", name): name for name in NAMES}

VERBS = ("put", "forget", "increment", "expire", "start", "part", "grow", "end")


def parse(
    verb: str, head: tuple[int, int, int], plain: list[str], named: dict[str, str]
) -> c.ResultCommand:
    """Return the command for a script line, given its verb and arguments."""
    key, group = key_digest("/", plain[0]), group_digest("/", plain[0])
    ttl_ms, size = int(named.get("ttl", 0)), int(named.get("size", 0))
    match verb:
        case "put":
            final, over = "final" in plain, "over" in plain
            return c.ResultPut(*head, key, ttl_ms, final, not over, b"")
        case "forget":
            return c.ResultDelete(*head, key)
        case "increment":
            return c.ResultIncrement(*head, key, int(named["by"]), ttl_ms)
        case "expire":
            return c.ResultExpire(*head, key, ttl_ms)
        case "start":
            return c.ChordStart(*head, group, size, ttl_ms)
        case "part":
            index = int(named.get("index", -1))
            return c.ChordPart(*head, group, part_digest(plain[1]), index, size, ttl_ms, b"")
        case "grow":
            return c.ChordGrow(*head, group, part_digest(plain[1]), ttl_ms)
        case _:
            assert verb == "end", verb
            return c.ChordEnd(*head, group)


def show(effect: e.ValueStored) -> str:
    what = _id(effect.id) if effect.number is None else f"number {effect.number}"
    return f"stored {_KEYS[effect.key]}: {what}"


def run_query(machine: ShardMachine, what: str, name: str) -> str:
    """Return the output of a `key a` or `chord g` query."""
    if what == "chord":
        ids = machine[ResultMachine].part_ids(group_digest("/", name))
        return " ".join(map(_id, ids)) or "none"
    found = machine[ResultMachine].find(key_digest("/", name))
    if found is None:
        return "none"
    return _id(found.id) if found.number is None else f"number {found.number}"


def _id(id: int) -> str:
    return f"{index_of(id)}.{offset_of(id)}"
