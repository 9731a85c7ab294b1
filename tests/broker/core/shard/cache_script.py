"""Cache commands and queries for golden scripts (see `script`).

join 8.1 [ttl=2000]           own 8.2 a [epoch=1]         fence 8 [epoch=1]
store 8.3 a [number=5] [ttl=60] [expected=2.1|0]          erase 8.4 a [expected=2.1]
add 8.5 n by=2 [initial=0] [ttl=60]                       touch 8.6 a [ttl=60]
return 8.7 a [value|number=5|deleted] [keep] [ttl=60|-1] [epoch=1]
flush 8.8 pre                 over a b until=100          the leader expires these keys

cached a b                    the values and owners of these keys
keys [pre] [after=a]          all keys with this prefix          sessions    joined sessions
ended 100                     keys expired at this time          caches      key count per cache

A key belongs to the cache `c` unless it names another one, as in `d:a`.
"""

from collections.abc import Iterator

from broker.core.shard.machine import ShardMachine
from broker.services.cache.machine import CacheMachine
from broker.wire import commands as c
from broker.wire.cache import OwnedChange, Written
from broker.wire.commands import command_id, index_of, offset_of
from broker.wire.placement import cache_key

VERBS = ("join", "store", "erase", "add", "touch", "flush", "own", "return")
UPKEEP = ("over", "fence")
LOOKS = ("cached", "keys", "sessions", "ended", "caches")


def key(word: str) -> bytes:
    cache, _, name = word.rpartition(":")
    return cache_key("/", cache or "c", name)


def parse(
    verb: str, head: tuple[int, int, int], plain: list[str], named: dict[str, str]
) -> c.CacheJoin | c.CacheWrite:
    """Return the command for a script line, given its verb and arguments."""
    ttl_ms, epoch = int(named.get("ttl", 0)), int(named.get("epoch", 1))
    value = int(named["number"]) if "number" in named else b"value"
    match verb:
        case "join":
            return c.CacheJoin(*head, ttl_ms or 2000)
        case "store":
            return c.CachePut(*head, key(plain[0]), value, ttl_ms, _expected(named))
        case "erase":
            return c.CacheDelete(*head, key(plain[0]), _expected(named))
        case "add":
            initial = int(named["initial"]) if "initial" in named else None
            return c.CacheAdd(*head, key(plain[0]), int(named["by"]), ttl_ms, initial)
        case "touch":
            return c.CacheTouch(*head, key(plain[0]), ttl_ms)
        case "flush":
            return c.CacheFlush(*head, key(plain[0] if plain else ""))
        case "own":
            return c.CacheOwn(*head, key(plain[0]), epoch)
        case _:
            assert verb == "return", verb
            change = (
                OwnedChange.VALUE if "value" in plain or "number" in named else OwnedChange.NONE
            )
            change = OwnedChange.DELETED if "deleted" in plain else change
            keep = "keep" in plain
            return c.CacheReturn(*head, key(plain[0]), epoch, change, value, ttl_ms, keep)


def parse_upkeep(
    verb: str, plain: list[str], named: dict[str, str]
) -> c.CacheExpire | c.CacheFence:
    """Return the command for a script line that the leader, not a session, issues."""
    if verb == "fence":
        return c.CacheFence(int(plain[0]), int(named.get("epoch", 1)))
    return c.CacheExpire(tuple(map(key, plain)), int(named["until"]))


def show(written: Written) -> str:
    number = "" if written.number is None else f", number {written.number}"
    return f"{'done' if written.done else 'not done'}, {_id(written.version)}{number}"


def run_query(machine: ShardMachine, what: str, *words: str) -> Iterator[str]:
    """Yield the output lines of a query."""
    cache = machine[CacheMachine]
    match what:
        case "cached":
            for word in words:
                yield f"{word}: {_standing(machine, key(word))}"
        case "keys":
            prefix = key(words[0] if words and "=" not in words[0] else "")
            after = [word.removeprefix("after=") for word in words if word.startswith("after=")]
            found = cache.keys(prefix, key(after[0]) if after else None, 100)
            yield " ".join(each.decode().split("\0")[2] for each in found) or "none"
        case "sessions":
            for node in cache.nodes():
                how = f"epoch {node.epoch}, ttl {node.ttl_ms}, owns {len(node.owned)}"
                yield f"{node.session}: {how}{', over' if node.over else ''}"
        case "ended":
            due = cache.due(int(words[0]), 100)
            names = " ".join(each.decode().split("\0")[2] for each in due)
            yield f"{names or 'none'}; next at {cache.expiry_ms()}"
        case _:
            assert what == "caches", what
            yield str(cache.counts("/"))


def _standing(machine: ShardMachine, key: bytes) -> str:
    found, owner = machine[CacheMachine].stored_value(key), machine[CacheMachine].owner(key)
    owned = "" if owner is None else f", owned by {owner}"
    if found is None:
        return f"nothing{owned}"
    what = _id(found.id) if found.number is None else f"number {found.number}"
    until = f" until {found.expires_ms}" if found.expires_ms else ""
    return f"{what}, version {_id(found.version)}{until}{owned}"


def _expected(named: dict[str, str]) -> int:
    """Parse the expected version, written as `index.offset` or 0; return -1 if absent."""
    if "expected" not in named:
        return -1
    index, _, offset = named["expected"].partition(".")
    return command_id(int(index), int(offset or 0))


def _id(id: int) -> str:
    return f"{index_of(id)}.{offset_of(id)}" if id else "nothing"
