"""Model of the true value of each cache key over time, from the log and owners' in-memory changes.

    entry, first applied on any node ----> stored value
    change in the owner's memory --------> owner's value --returned--> stored value
                                                         \\--fenced---> previous value

The model checks these invariants:

- A read returns a value that was current at some point during the call.
- A successful write takes effect at some point during the call.
- When an entry changes a key, no client can still read an older copy.
- While a key has an owner, no other client has a copy of it or changes it.
- An owner's changes reach the log unless its lease expires.

Times are simulation times. Some guarantees do not apply if a clock exceeds its drift bound; such
violations are only counted.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

from broker.client.cache.copies import UNREAD, Data, EditResult
from broker.core.shard.machine import ShardMachine
from broker.services.cache.machine import CacheMachine
from broker.wire.cache import Written
from broker.wire.commands import (
    AnyCommand,
    CacheChange,
    CacheFence,
    CacheFlush,
    CachePut,
    CacheReturn,
    ToCache,
    command_id,
)
from tests.simulation.violation import Violation

if TYPE_CHECKING:
    from tests.simulation.cache.client import CacheClient

NEVER = float("inf")


class TimedValue(NamedTuple):
    """Value of a key from a given time onward."""

    since: float
    data: Data
    version: int  #: 0 if the key is absent; negative for an in-memory change
    ends: float = NEVER  #: time from which the owner may report the key as expired
    session: int = 0  #: owning session, if the value exists only in its memory
    by: str = ""  #: the node that proposed the value, or the client that wrote it

    def matches(self, data: Data, version: int) -> bool:
        """Return whether a read result matches this value."""
        if data is None:
            return self.data is None
        return version == self.version and (data is UNREAD or data == self.data)


@dataclass(slots=True)
class _Key:
    stored: TimedValue  #: value according to the log
    stands: list[TimedValue]
    owner: int | None = None
    batched_at: dict[int, float] = field(default_factory=dict)
    """Entries with several writes to the key: index -> time. Intermediate values are unreadable."""


def _new_key() -> _Key:
    nothing = TimedValue(0.0, None, 0)
    return _Key(nothing, [nothing])


@dataclass
class CacheModel:
    """Model of the values of all cache keys."""

    names: Mapping[int, Sequence[bytes]]  #: by shard
    now: Callable[[], float]
    clients: Callable[[], Iterable[CacheClient]]
    unsound: set[str]  #: nodes and clients whose clocks exceeded the drift bound
    counts: Counter[str] = field(default_factory=Counter)
    lost: Counter[int] = field(default_factory=Counter)
    """Number of keys per session whose in-memory changes were lost when its lease expired."""
    _keys: dict[bytes, _Key] = field(default_factory=lambda: defaultdict(_new_key))
    _bodies: dict[tuple[int, int], bytes] = field(default_factory=dict)
    """Stored values by (shard, version)."""

    # --- log entries ----------------------------------------------------------------------

    def apply_entry(
        self, shard: int, index: int, commands: Sequence[AnyCommand], machine: ShardMachine, by: str
    ) -> None:
        """Update the model from an applied entry that node `by` proposed."""
        if not any(isinstance(command, ToCache) for command in commands):
            return
        for offset, command in enumerate(commands):
            if isinstance(command, CacheChange) and command.crowded:
                self._keys[command.key].batched_at.setdefault(index, self.now())
            if isinstance(command, CachePut | CacheReturn) and isinstance(command.value, bytes):
                self._bodies[shard, command_id(index, offset)] = command.value
        for name in self.names.get(shard, ()):
            key, stored = self._keys[name], self._stored_value(shard, name, machine, by)
            owner = machine[CacheMachine].owner(name)
            if owner != key.owner or (stored.version, stored.ends) != (
                key.stored.version,
                key.stored.ends,
            ):
                self._changed(name, key, stored, owner, commands)

    def _stored_value(self, shard: int, name: bytes, machine: ShardMachine, by: str) -> TimedValue:
        now, found = self.now(), machine[CacheMachine].stored_value(name)
        if found is None:
            return TimedValue(now, None, 0, by=by)
        data = self._bodies[shard, found.version] if found.number is None else found.number
        # Expiry uses the wall clock, which can jump, so the owner may treat it as expired.
        return TimedValue(now, data, found.version, 0.0 if found.expires_ms else NEVER, by=by)

    def _changed(
        self,
        name: bytes,
        key: _Key,
        stored: TimedValue,
        owner: int | None,
        commands: Sequence[AnyCommand],
    ) -> None:
        before = key.stands[-1]
        key.stored, key.owner = stored, owner
        if before.session and owner == before.session:
            return  # a write-back; the owner may have made more changes since
        if before.session and not self._is_stored(before, stored):
            self._check_discarded(name, before, stored, commands)
        key.stands.append(stored)
        for client in self.clients():
            self._must_not_read(client, name, key)

    @staticmethod
    def _is_stored(before: TimedValue, stored: TimedValue) -> bool:
        return stored.data == before.data or (stored.data is None and stored.since >= before.ends)

    def _check_discarded(
        self, name: bytes, before: TimedValue, stored: TimedValue, commands: Sequence[AnyCommand]
    ) -> None:
        """Check that an owner's in-memory change was discarded only by fencing or a flush."""
        for command in commands:
            if isinstance(command, CacheFence) and command.session == before.session:
                self.counts["owners lost with their changes"] += not self.lost[before.session]
                self.lost[before.session] += 1
                return
            if isinstance(command, CacheFlush) and name.startswith(command.prefix):
                return
        text = f"session {before.session} has made {before} of {name!r}; after it comes {stored}"
        raise Violation("an owner's changes reach the log", f"{text}, by {commands}")

    def _must_not_read(self, client: CacheClient, name: bytes, key: _Key) -> None:
        kept = client.readable(name)
        if kept is None or key.owner == client.core.session:
            return
        if key.owner is None and key.stored.matches(kept.data, kept.version):
            return
        text = f"{client.name} can read {kept.data!r}, version {kept.version}, of {name!r}, "
        if key.owner is not None:
            text, rule = f"{text}which session {key.owner} owns", "key ownership is exclusive"
        else:
            text, rule = f"{text}and there is {key.stored}", "no stale copy after a write"
        self._report(rule, text, {client.name, key.stored.by})

    def _report(self, rule: str, text: str, concerned: set[str]) -> None:
        """Raise `Violation`, or only count it if a clock in `concerned` exceeded its bound."""
        if not concerned & self.unsound:
            raise Violation(rule, text)
        self.counts[f"excused by clock drift: {rule}"] += 1

    # --- caller results -------------------------------------------------------------------

    def check_read(
        self,
        client: CacheClient,
        name: bytes,
        since: float,
        data: Data,
        version: int,
        *,
        certain: bool = False,
    ) -> None:
        """Check the result of a read that started at `since` and completes now.

        If `certain` is true, the result must be correct regardless of clock drift.
        """
        key = self._keys[name]
        for stand in self._during(name, since):
            if stand.matches(data, version):
                return
            if stand.session and (data, version) == (stand.data, key.stored.version):
                return  # the change has been written back by now
            if data is None and self.now() >= stand.ends and client.is_volatile(name):
                return
        text = f"{client.name} got {data!r}, version {version}, of {name!r}, asked at {since:.2f}"
        text += f"; there were {list(self._during(name, since))[::-1]}"
        concerned = set() if certain else {client.name, *self._replacing(key, data, version)}
        self._report("no stale reads", text, concerned)

    @staticmethod
    def _replacing(key: _Key, data: Data, version: int) -> Iterator[str]:
        """Yield the author of each value or ownership change, back to the given value."""
        for stand in reversed(key.stands):
            yield stand.by
            if stand.matches(data, version):
                return

    def check_write(
        self, client: CacheClient, name: bytes, since: float, written: Written, data: Data
    ) -> None:
        """Check the result of a write that started at `since` and completes now."""
        for stand in self._during(name, since):
            if stand.since >= since and stand.matches(data, written.version):
                return
        if self.is_intermediate(name, since, written):
            return
        text = f"{client.name} got {written} of {name!r} and {data!r}, asked at {since:.2f}"
        text += f"; there were {list(self._during(name, since))[::-1]}"
        raise Violation("write takes effect as reported", text)

    def is_intermediate(self, name: bytes, since: float, written: Written) -> bool:
        """Return whether a write result refers to a value between two commands of one entry."""
        return written.crowded and self._keys[name].batched_at.get(written.as_of, 0.0) >= since

    def record_edit(
        self,
        client: CacheClient,
        name: bytes,
        found: tuple[Data, int],
        edited: EditResult,
        version: int,
    ) -> None:
        """Check and record a change that a client makes to an owned key in memory."""
        key, now, session = self._keys[name], self.now(), client.core.session
        if key.owner != session:
            text = f"{client.name}, session {session}, changes {name!r}, which {key.owner} owns"
            self._report("key ownership is exclusive", text, {client.name, key.stored.by})
            return
        self.check_read(client, name, now, *found)
        if not edited.changed:
            return
        ends = key.stands[-1].ends if found[0] is not None else NEVER
        if edited.ttl_ms is not None:
            ends = now + edited.ttl_ms * 0.98 - 1 if edited.ttl_ms else NEVER
        key.stands.append(TimedValue(now, edited.data, version, ends, session, client.name))
        self.counts["changes in memory"] += 1

    def check_closed(self, client: CacheClient) -> None:
        """Check that a client that has finished closing has returned all of its changes."""
        session = client.core.session
        for name, key in self._keys.items():
            if key.stands[-1].session == session:
                text = f"{client.name} is closed, and has not given back {key.stands[-1]}, {name!r}"
                raise Violation("an owner's changes reach the log", text)

    def _during(self, name: bytes, since: float) -> Iterator[TimedValue]:
        """Yield the values that a key has had since the given time, newest first."""
        for stand in reversed(self._keys[name].stands):
            yield stand
            if stand.since <= since:
                return
