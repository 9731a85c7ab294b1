"""A cache client process: `python -m tests.chaos.cache.caller FILE` (`Orders` as JSON).

A write is logged twice: as incomplete before it is sent, and again with its response. A read is
logged when it returns. At the end, each thread writes every key once more, retrying until it gets a
response, and reads all keys. The process then exits with code 0.
"""

import itertools
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

import msgspec

from broker.client import Client
from broker.client.cache.cache import Cache
from broker.errors import Refused, Unavailable
from tests.chaos.histories.calls import Call, CallType, Value
from tests.chaos.log import Log, now_ms
from tests.chaos.stacks import run_threads

CACHES = {"kept": False, "volatile": True}
"""Whether each cache is volatile, by cache name."""
TEXTS = tuple(f"t{number}" for number in range(5))
NUMBERS = ("n0",)
KEYS = tuple(f"{cache}/{key}" for cache in CACHES for key in (*TEXTS, *NUMBERS))
TIMEOUT_S = 5.0
AGAIN_S = 0.2


class LoggedCall(NamedTuple):
    """A logged call. A later record with the same number supersedes an earlier one."""

    number: int
    call: Call


class Tally(NamedTuple):
    """The cache hits and misses of a process at exit."""

    hits: int
    misses: int


class Orders(msgspec.Struct, frozen=True):
    """The configuration of a caller process."""

    name: str
    url: str
    log: str
    seed: int
    threads: int
    think_s: float
    end_ms: float  #: on the lease clock


class CallLog:
    """The call log shared by all threads of a process."""

    def __init__(self, path: Path) -> None:
        self._log, self._numbers = Log(path), itertools.count(1)

    def read(self, call: Call) -> None:
        self._log.write(LoggedCall(next(self._numbers), call))

    def change(self, call: Call, ask: Callable[[], Call]) -> Call | None:
        """Run and log a write. Return None if its outcome is unknown."""
        number = next(self._numbers)
        self._log.write(LoggedCall(number, call))
        try:
            answer = ask()
        except Refused:
            answer = call
        except Unavailable:
            return None
        answer = answer._replace(ended=now_ms())
        self._log.write(LoggedCall(number, answer))
        return answer


class Caller:
    """The workload of one thread."""

    def __init__(self, orders: Orders, client: Client, notes: CallLog, number: int) -> None:
        self.who = f"{orders.name}.{number}"
        self._orders, self._notes = orders, notes
        self._random = Random(f"{orders.seed}/{self.who}")
        self._caches = {
            name: client.cache(name, volatile=volatile) for name, volatile in CACHES.items()
        }
        self._values = (f"{self.who}.{count}" for count in itertools.count(1))

    def run(self) -> None:
        random, orders = self._random, self._orders
        while now_ms() < orders.end_ms:
            time.sleep(random.uniform(0, 2 * orders.think_s))
            key = random.choice(KEYS)
            if random.random() < 0.75:
                self._watch(key)
            elif key.endswith(NUMBERS):
                self._count(key)
            else:
                random.choice([self._put, self._put, self._replace, self._add, self._delete])(key)
        for key in KEYS:
            while (self._count if key.endswith(NUMBERS) else self._put)(key) is None:
                time.sleep(AGAIN_S)
        for key in KEYS:
            self._read_versioned(key)

    def tally(self) -> Tally:
        """Return the hits and misses of all threads since the session started."""
        stats = [cache.stats() for cache in self._caches.values()]
        return Tally(sum(each.hits for each in stats), sum(each.misses for each in stats))

    # --- reading --------------------------------------------------------------------------

    def _watch(self, key: str) -> None:
        """Read a key repeatedly.

        Of consecutive reads that return the same value, only the first and the last are logged.
        Values are unique, so these two imply the reads between them.
        """
        random = self._random
        if random.random() < 0.3:
            self._read_versioned(key)
            return
        times, pause_s = random.choice([1, 1, 20, 300]), random.choice([0.0, 0.0, 0.0005])
        cache, name = self._cache(key)
        last = noted = self._call(CallType.READ, key)
        for _ in range(times):
            began = now_ms()
            try:
                value = cache.get(name)
            except Unavailable:
                break
            call = last._replace(began=began, ended=now_ms(), done=True, value=value)
            if value is None or not last.done or value != last.value:
                if last is not noted:
                    self._notes.read(last)
                self._notes.read(call)
                noted = call
            last = call
            if value is None:
                break
            time.sleep(pause_s)
        if last is not noted:
            self._notes.read(last)

    def _read_versioned(self, key: str) -> Call | None:
        cache, name = self._cache(key)
        call = self._call(CallType.READ, key)
        try:
            value, version = cache.look(name) or (None, 0)
        except Unavailable:
            return None
        call = call._replace(ended=now_ms(), done=True, value=value, version=version)
        self._notes.read(call)
        return call

    # --- writing --------------------------------------------------------------------------

    def _put(self, key: str) -> Call | None:
        call = self._call(CallType.PUT, key, next(self._values))
        return self._change(
            call, lambda cache, name: {"version": cache.put(name, call.value), "done": True}
        )

    def _add(self, key: str) -> Call | None:
        call = self._call(CallType.ADD, key, next(self._values))
        return self._change(call, lambda cache, name: {"done": cache.add(name, call.value)})

    def _delete(self, key: str) -> Call | None:
        call = self._call(CallType.DELETE, key)
        return self._change(call, lambda cache, name: {"done": cache.delete(name)})

    def _count(self, key: str) -> Call | None:
        call = self._call(CallType.COUNT, key)
        return self._change(call, lambda cache, name: {"value": cache.incr(name), "done": True})

    def _replace(self, key: str) -> Call | None:
        found = self._read_versioned(key)
        if found is None or found.value is None:
            return None
        time.sleep(self._random.choice([0.0, 0.0, 0.01]))
        call = self._call(CallType.REPLACE, key, next(self._values), found.value)
        return self._change(
            call,
            lambda cache, name: {"done": cache.compare_and_set(name, call.value, found.version)},
        )

    def _change(self, call: Call, ask: Callable[[Cache, str], dict[str, Any]]) -> Call | None:
        cache, name = self._cache(call.key)
        return self._notes.change(call, lambda: call._replace(**ask(cache, name)))

    # --- helpers --------------------------------------------------------------------------

    def _cache(self, key: str) -> tuple[Cache, str]:
        cache, _, name = key.partition("/")
        return self._caches[cache], name

    def _call(self, did: CallType, key: str, value: Value = None, over: Value = None) -> Call:
        return Call(did, key, self.who, now_ms(), value=value, over=over)


def main() -> None:
    orders = msgspec.json.decode(Path(sys.argv[1]).read_bytes(), type=Orders)
    notes = CallLog(Path(orders.log))
    client = Client(orders.url, name=orders.name, timeout=TIMEOUT_S, reopens=True)
    callers = [Caller(orders, client, notes, number) for number in range(orders.threads)]
    threads = [threading.Thread(target=caller.run) for caller in callers]
    run_threads(threads, [client])
    Path(f"{orders.log}.tally").write_bytes(msgspec.json.encode(callers[0].tally()))
    with suppress(Unavailable):
        client.close()


if __name__ == "__main__":
    main()
