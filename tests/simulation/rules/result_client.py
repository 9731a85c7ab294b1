"""Simulated result store client that writes, reads and watches results and completes chords.

Every response is compared with `result_model.py`. A read must return a value that was current
between its request and response. A watcher must receive only stored values, in the order in which
they were stored.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from random import Random
from typing import Any, cast

from broker.client.core import ClientCore
from broker.client.session.calls import Call
from broker.config import Config
from broker.errors import PreconditionFailed, RaftMQError, SessionExpired
from broker.protocol import (
    AddChordPart,
    AnyOperation,
    DeleteResult,
    EndChord,
    GetChordValues,
    GetResults,
    GrowChord,
    IncrementResult,
    PutResult,
)
from broker.services.results.routes import key_digest, result_shard
from tests.simulation.client import History
from tests.simulation.rules.shard_model import RulesShardModel
from tests.simulation.shard_model import ShardModel

VALUES = [f"celery-task-meta-v{number}" for number in range(5)]
FINALS = [f"celery-task-meta-f{number}" for number in range(12)]
COUNTERS = [f"counter/{number}" for number in range(2)]
BRIEF = [f"celery-task-meta-b{number}" for number in range(3)]
WATCHED = [*VALUES, *FINALS, *COUNTERS]
CHORDS_MAX = 6

Build = Callable[[int], AnyOperation]


@dataclass
class SharedChords:
    """Chords and result statistics shared by all simulated applications."""

    parts: dict[str, dict[str, bytes]] = field(default_factory=dict)  #: group -> part -> value
    sizes: dict[str, int] = field(default_factory=dict)  #: chord size that the parts declare
    grown: set[str] = field(default_factory=set)  #: chords that will not grow further
    ended: set[str] = field(default_factory=set)
    ending: set[str] = field(default_factory=set)  #: chords whose end has been requested
    reads: int = 0  #: number of reads checked
    told: int = 0

    @property
    def open(self) -> list[str]:
        return [group for group in self.parts if group not in self.ended]


class ResultClient:
    """Result store workload for one session of a client."""

    def __init__(
        self,
        name: str,
        core: ClientCore,
        chance: Random,
        history: History,
        choir: SharedChords,
        config: Config,
    ) -> None:
        self.name, self.core, self.choir = name, core, choir
        self._chance, self._history, self._config = chance, history, config
        self._count = 0
        self.last: dict[str, bytes] = {}  #: key -> last value received by the watcher
        core.watches.add(self, WATCHED)

    # --- workload -------------------------------------------------------------------------

    def act(self, *, peace: bool) -> None:
        """Perform a random operation or, in the recovery phase, complete the open chords."""
        chance, choir = self._chance, self.choir
        if peace:
            for group in choir.open:
                self._part(group, chance.choice(sorted(choir.parts[group])))
            return
        if chance.random() < 0.5:
            self._get(tuple(chance.sample(WATCHED, 5)))  # reads are cheap and expose many bugs
        luck = chance.random()
        self._count += 1
        value = f"{self.name}/{self.core.session}/{self._count}".encode()
        if luck < 0.2:
            self._ask(PutResult, key=chance.choice(VALUES), value=value)
        elif luck < 0.35:
            final = chance.random() < 0.4
            self._ask(PutResult, key=chance.choice(FINALS), value=value, final=final)
        elif luck < 0.4:
            self._ask(PutResult, key=chance.choice(BRIEF), value=value, ttl_ms=300)
        elif luck < 0.45:
            self._ask(DeleteResult, key=chance.choice(VALUES))
        elif luck < 0.55:
            self._ask(IncrementResult, key=chance.choice(COUNTERS))
        elif luck < 0.8:
            self._get(tuple(chance.sample(WATCHED, 3)))
        else:
            self._add_chord_part()

    def _add_chord_part(self) -> None:
        chance, choir = self._chance, self.choir
        if len(choir.open) < CHORDS_MAX and chance.random() < 0.3:
            group, size = f"chord/{self.name}/{len(choir.parts)}", chance.randrange(1, 5)
            # The first part adds the extra parts to the chord before it completes.
            more = chance.choice([0, 0, 2])
            choir.parts[group] = {f"part{n}": b"%d" % n for n in range(size + more)}
            choir.sizes[group] = size
        if choir.open:
            group = chance.choice(choir.open)
            self._part(group, chance.choice(sorted(choir.parts[group])))

    def _ask(self, kind: Callable[..., AnyOperation], **fields: Any) -> None:
        seqs: list[int] = []

        def build(seq: int) -> AnyOperation:
            seqs.append(seq)
            return kind(seq, **fields)

        session = self.core.session

        def done(call: Call) -> None:
            place = result_shard("/", fields["key"], self._config)
            known = self._shelf(place).replies.get((session or self.core.session, seqs[0]))
            if call.value != known:
                text = f"{kind.__name__} {fields} is answered {call.value}, {known} by the log"
                self._fault("results match the log", text)

        self._request(build, done)

    # --- reads and watches ----------------------------------------------------------------

    def _get(self, keys: tuple[str, ...]) -> None:
        places = [result_shard("/", key, self._config) for key in keys]
        starts = [self._index(place) for place in places]

        def done(call: Call) -> None:
            for key, place, start, value in zip(keys, places, starts, call.value, strict=True):
                end = self._index(place)
                allowed = self._shelf(place).may_read(key_digest("/", key), start, end)
                self.choir.reads += 1
                if value not in allowed:
                    text = f"{key} is {value!r}, in entries {start} to {end} it was {allowed}"
                    self._fault("reads are not stale", text)

        self._request(lambda seq: GetResults(seq, keys), done)

    def on_value(self, key: str, value: bytes) -> None:
        """Check a value received by the watcher."""
        self.choir.told += 1
        place = result_shard("/", key, self._config)
        values = self._shelf(place).stored.get(key_digest("/", key), [])
        before = self.last.get(key)
        if value not in values:
            self._fault(
                "watchers receive stored values in order", f"{key}: {value!r}, not one of {values}"
            )
        elif (
            key not in COUNTERS  # counter values can repeat, so their order is ambiguous
            and before in values
            and values.index(before) > values.index(value)
        ):
            self._fault(
                "watchers receive stored values in order", f"{key}: {value!r} after {before!r}"
            )
        self.last[key] = value

    def on_rejected(self, error: RaftMQError) -> None:
        """Record a violation, because the broker rejected a watch."""
        self._fault("watchers receive stored values in order", f"refused: {error}")

    def missed_values(self) -> list[str]:
        """Describe the current values that the watcher has not received."""
        found = []
        for key in WATCHED:
            place = result_shard("/", key, self._config)
            versions = self._shelf(place).versions.get(key_digest("/", key), [(0, None)])
            value = versions[-1][1]
            if value is not None and self.last.get(key) != value:
                found.append(f"{self.name} received {self.last.get(key)!r} of {key}, not {value!r}")
        return found

    # --- chords ---------------------------------------------------------------------------

    def _part(self, group: str, part: str) -> None:
        parts, size = self.choir.parts[group], self.choir.sizes[group]
        more = [name for name in sorted(parts) if int(parts[name]) >= size]

        def come(call: Call | None) -> None:
            self._request(
                lambda seq: AddChordPart(seq, group, part, parts[part], int(parts[part]), size),
                done,
            )

        def grow(call: Call | None) -> None:
            if not more:
                self.choir.grown.add(group)
                return come(call)
            name = more.pop()
            return self._request(lambda seq: GrowChord(seq, group, name), grow)

        def done(call: Call) -> None:
            _, _, claimed, ended = call.value
            if ended:
                self.choir.ended.add(group)
            elif claimed:
                self._complete(group)

        if part == "part0":
            grow(None)
        elif part not in more or group in self.choir.grown:
            come(None)  # extra parts exist only after the chord has grown

    def _complete(self, group: str) -> None:
        wanted = [value for _, value in sorted(self.choir.parts[group].items())]

        def done(call: Call) -> None:
            values = list(call.value[0])
            # Another part in this session may already have ended the chord.
            if values != wanted and (values or group not in self.choir.ending):
                self._fault("a chord has all its parts", f"{group}: {values}, not {wanted}")
            self.choir.ending.add(group)
            self._request(lambda seq: EndChord(seq, group), ended)

        def ended(call: Call) -> None:
            self.choir.ended.add(group)

        self._request(lambda seq: GetChordValues(seq, group), done)

    # --- requests -------------------------------------------------------------------------

    def _request(self, build: Build, then: Callable[[Call], None]) -> None:
        call = Call()
        call.waiters.append(_Continuation(self, call, then))
        self.core.request(call, build)

    def failed(self, error: RaftMQError) -> None:
        """Record a violation if an operation failed with an unexpected error."""
        if not isinstance(error, SessionExpired | PreconditionFailed):
            self._fault("result operations are accepted", str(error))

    def _fault(self, rule: str, text: str) -> None:
        self._history.faults.append((rule, f"{self.name}: {text}"))

    def _shelf(self, place: int) -> Any:
        return cast(Mapping[int, RulesShardModel], self._history.books)[place].shelf

    def _index(self, place: int) -> int:
        book: ShardModel | None = self._history.books.get(place)
        return 0 if book is None else book.index


class _Continuation:
    """Callback that runs a continuation on success and reports the error on failure."""

    def __init__(
        self, result_client: ResultClient, call: Call, then: Callable[[Call], None]
    ) -> None:
        self._teller, self._call, self._then = result_client, call, then

    def set(self) -> None:
        if self._call.error is not None:
            self._teller.failed(self._call.error)
        else:
            self._then(self._call)
