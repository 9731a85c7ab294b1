"""The holds that ended because their lease expired, on locks that have not been granted since.

A holder that was only cut off can thus find out that it had the lock to itself after all.
"""

from collections import OrderedDict
from collections.abc import Iterable
from typing import Final

from broker.services.locks.lock import LockEntry, LockHold

LAPSES_MAX: Final = 10_000
"""Holds that a shard remembers. Beyond it, those of the oldest lock count as lost."""

LockKey = tuple[str, str, str]  #: (virtual host, domain, name)
LapsesState = list[tuple[LockKey, list[int]]]


class Lapses:
    """The fencing tokens of lapsed holds, by lock."""

    def __init__(self, state: Iterable[tuple[LockKey, list[int]]] = ()) -> None:
        self._tokens = OrderedDict(state)
        self._count = sum(map(len, self._tokens.values()))

    def add(self, hold: LockHold) -> None:
        self._tokens.setdefault(_key(hold.lock), []).append(hold.token)
        self._count += 1
        while self._count > LAPSES_MAX:
            self._count -= len(self._tokens.popitem(last=False)[1])

    def on_granted(self, lock: LockEntry) -> None:
        if self._count:
            self._count -= len(self._tokens.pop(_key(lock), ()))

    def has(self, key: LockKey, token: int) -> bool:
        return token in self._tokens.get(key, ())

    def state(self) -> LapsesState:
        return [(key, list(tokens)) for key, tokens in self._tokens.items()]


def _key(lock: LockEntry) -> LockKey:
    return lock.domain.vhost, lock.domain.name, lock.name
