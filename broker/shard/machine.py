"""The state machine of a shard, and the contract between it and the machines of the services.

A shard applies each entry of its log to one machine per service. The shard itself handles sessions:
it lets a machine do each operation once, remembers the answer, and repeats the answer if the client
repeats the operation.

    entry (index, now_ms, commands)
        -> the machines of the services, by the type of each command
        -> effects, in order

The same entries give the same state and the same effects on every replica, because a machine uses
no clock, no random numbers and no order except that of the log. An operation of a session is
handled like this:

    done before?       the remembered answer again; no answer if it is below the floor
    unknown queue?     `Misrouted`, and nothing is done or remembered
    otherwise          done, remembered, answered

Session 0 is the broker itself: its operations are neither remembered nor answered.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Iterator, KeysView
from hashlib import blake2b
from itertools import chain
from typing import Any, Final, TypeVar

import msgspec

from broker.errors import Code, FormatTooNew
from broker.shard.contract import (
    Answer,
    Apply,
    Context,
    Last,
    Machine,
    MachineState,
    Owner,
    Place,
    Refusal,
)
from broker.shard.limits import Limits, with_changes
from broker.shard.pieces import pieces_of
from broker.shard.sessions import DoneAnswer as Remembered
from broker.shard.sessions import DoneOperations, session_from, session_state
from broker.structures.entry_times import EntryTimes
from broker.wire.base import Audit, ClientCommand, FeaturesReach, SessionDown, SetLimits, Tick
from broker.wire.commands import AnyCommand, command_id, index_of
from broker.wire.effects import Confirm, Effect, MessageFetched, Misrouted, Refuse, Reply

MISROUTED: Final = Misrouted(0, 0)
"""The answer to an operation for a queue that is not in this shard (any more)."""

FORMAT = 2
"""The newest format of checkpoints. A machine's `save` returns the field `format` if it needs more
than 1, so that a cluster that uses nothing new can return to an earlier release."""
HASH_FORMAT = 14
"""The format of the state that `state_hash` covers. Raise this number with every change of that
state. Nodes do not compare hashes of different formats. Otherwise nodes of two versions would take
each other for damaged."""

_M = TypeVar("_M", bound=Machine)
_decoder = msgspec.msgpack.Decoder(MachineState)


class ShardMachine:
    """The state of one shard.

    kinds: the services' machines. In this order time passes in them, and sessions end there.

    shards: the number of shards. place: returns the shard for a virtual host and a queue's name.
    Neither ever changes in a cluster's life.

    limits: in force until the log sets others.
    """

    def __init__(
        self,
        kinds: Iterable[type[Machine]],
        *,
        shard: int,
        shards: int,
        limits: Limits,
        place: Place,
    ) -> None:
        self.shard = shard
        self.applied = 0  #: the highest applied index
        self.now_ms = 0  #: time of the last entry, which never goes back
        self.topology_index = 0
        """A leader must have applied shard 0 up to this index to propose here."""
        self.limits_index = 0  #: the entry of shard 0 that set the limits; 0: none has yet
        self.audited = 0  #: the last entry with an `Audit`; not part of the state
        self._founding = limits
        self._entry_times = EntryTimes()
        self._context = context = Context(shard, shards, place, limits)
        self._sessions = context.sessions
        self._kinds = {kind: kind(context) for kind in kinds}
        self._machines = machines = tuple(self._kinds.values())
        owned = [(kind, each, do) for each in machines for kind, do in each.commands().items()]
        self._operations: dict[type, tuple[Machine, Apply]] = {
            kind: (each, do) for kind, each, do in owned if issubclass(kind, ClientCommand)
        }
        self._upkeep: dict[type, Apply] = {
            SessionDown: self._end_session,
            SetLimits: self._limit,
            Tick: lambda command: None,  # the entry has already done what is due
            Audit: self._audit,
            FeaturesReach: self._reach,
            **{kind: do for kind, _, do in owned if not issubclass(kind, ClientCommand)},
        }
        """Commands of the broker itself, which need no answer."""
        self._for_clients = frozenset(kind for each in machines for kind in each.for_clients)
        # Most machines have nothing to do there, and a call would cost time in each entry.
        self._timed = [each for each in machines if type(each).pass_time is not Machine.pass_time]
        self._ended = [each for each in machines if type(each).end_entry is not Machine.end_entry]

    @property
    def features(self) -> int:
        """The newest `Feature` that all nodes are known to have: see `FeaturesReach`."""
        return self._context.features

    @features.setter
    def features(self, features: int) -> None:
        self._context.features = features

    def apply(self, index: int, now_ms: int, commands: list[AnyCommand]) -> list[Effect]:
        """Apply one entry, and return its effects in order. Indexes grow, with gaps."""
        assert index > self.applied, f"entry {index} after entry {self.applied}"
        context, operations = self._context, self._operations
        self.applied = context.index = index
        now_ms = self.now_ms = context.now_ms = max(self.now_ms, now_ms)
        self._entry_times.note(index, now_ms)
        effects: list[Effect] = []
        context.effects = effects
        for machine in self._timed:
            machine.pass_time()
        for id, command in enumerate(commands, command_id(index, 0)):
            context.id = id
            operation = operations.get(type(command))
            if operation is not None:
                self._operate(operation, command, effects)
            else:
                do = self._upkeep.get(type(command))
                assert do is not None, f"no machine knows this command: {command!r}"
                do(command)
        for machine in self._ended:
            machine.end_entry(self.ids_between)
        return effects

    # --- views ----------------------------------------------------------------------------

    def __getitem__(self, kind: type[_M]) -> _M:
        """Return the machine of one service: the same object as long as this one lives."""
        machine = self._kinds[kind]
        assert isinstance(machine, kind)
        return machine

    @property
    def limits(self) -> Limits:
        return self._context.limits

    @property
    def freed_bytes(self) -> int:
        """See `Context.freed_bytes`."""
        return self._context.freed_bytes

    @property
    def sessions(self) -> KeysView[int]:
        """Return the sessions that this shard knows."""
        return self._sessions.keys()

    def sizes(self) -> dict[str, Any]:
        """Return how much the machines hold, by the names of `ShardStatus`."""
        return {name: size for each in self._machines for name, size in each.sizes().items()}

    def has_ready(self, queue: int) -> bool:
        """Return whether messages of a queue wait only for a consumer with room."""
        return any(machine.has_ready(queue) for machine in self._machines)

    def time_of(self, id: int) -> int:
        """Return when a command of this shard came, in Unix ms, exact to about a second."""
        return self._entry_times.time_of_index(index_of(id))

    def due_ms(self) -> int | None:
        """Return when something is next due, in Unix ms; None if nothing is. A `Tick` then does it.

        The time is in the past if more was due than fits into one entry.
        """
        due = (machine.due_ms() for machine in self._machines)
        return min((at for at in due if at is not None), default=None)

    def ids_between(self, low: int, high: int) -> array[int]:
        """Return the ids in [low, high] whose bodies are needed: ascending, each once."""
        parts = [ids for machine in self._machines if (ids := machine.ids_between(low, high))]
        if len(parts) == 1:
            return parts[0]
        return array("Q", sorted(chain.from_iterable(parts)))  # each id has one owner

    def count_between(self, low: int, high: int) -> int:
        """Return how many of these ids are alive. This is cheaper than `ids_between`.

        A message that is in several queues counts once for each queue.
        """
        return sum(machine.count_between(low, high) for machine in self._machines)

    def bodiless_count(self) -> int:
        return sum(machine.bodiless_count() for machine in self._machines)

    def removed_between(self, low: int, high: int) -> set[int]:
        """Return the ids in [low, high] that are only needed to finalize a removed task."""
        return {id for machine in self._machines for id in machine.removed_between(low, high)}

    def owners(self) -> Iterable[Owner]:
        return chain.from_iterable(machine.owners() for machine in self._machines)

    def take_released(self, *, keep_tracking: bool) -> set[int]:
        """Return and clear `Context.released`."""
        released, self._context.released = self._context.released, set() if keep_tracking else None
        return released or set()

    # --- checkpoints ----------------------------------------------------------------------

    def snapshot(self) -> bytes:
        """Return the state without bodies: equal bytes on every replica at the same index."""
        return b"".join(self.snapshot_pieces())

    def snapshot_pieces(self) -> Iterator[memoryview]:
        """Capture the state now. Entries may be applied while the caller reads its pieces."""
        fields: dict[str, Any] = {"format": 1}
        for machine in self._machines:
            fields |= machine.save()
        return pieces_of(
            MachineState(
                shard=self.shard,
                applied=self.applied,
                now_ms=self.now_ms,
                sessions=[
                    session_state(session, self._kept_of(session.id))
                    for session in self._sessions.values()
                ],
                topology_index=self.topology_index,
                limits=self.limits if self.limits_index else None,
                limits_index=self.limits_index,
                entry_times=self._entry_times.packed(),
                features=self.features,
                **fields,
            )
        )

    def _kept_of(self, session: int) -> dict[str, Any]:
        fields: dict[str, Any] = {}
        for machine in self._machines:
            fields |= machine.save_session(session)
        return fields

    def restore(self, data: bytes) -> None:
        """Load the state from a snapshot, which may be older or newer than the present state.

        The machines of the services remain the same objects, because other parts refer to them.

        Raise `FormatTooNew` if a later version wrote the snapshot; then nothing has changed. Raise
        `msgspec.DecodeError` if the bytes are no snapshot; then this machine is unusable.
        """
        if format_of(data) > FORMAT:
            raise FormatTooNew(
                f"the checkpoint of shard {self.shard} has format {format_of(data)}, and this "
                f"version knows {FORMAT}: run the version that wrote it, or a later one"
            )
        state = _decoder.decode(data)
        assert 0 < state.format <= FORMAT, f"a snapshot of format {state.format}"
        assert state.shard == self.shard, f"a snapshot of shard {state.shard} at {self.shard}"
        context = self._context
        self.applied = context.index = state.applied
        self.now_ms = context.now_ms = state.now_ms
        self.topology_index, self.features = state.topology_index, state.features
        context.limits, self.limits_index = state.limits or self._founding, state.limits_index
        self._entry_times = EntryTimes(state.entry_times)
        self._sessions.clear()
        self._sessions.update((each.id, session_from(each)) for each in state.sessions)
        for machine in self._machines:
            machine.load(state)

    def state_hash(self) -> bytes:
        """Return 16 bytes that are equal on two replicas exactly if their states are."""
        return hash_of(self.snapshot())

    def check(self) -> None:
        """Assert the invariants that hold between two entries. Slow if the state is large."""
        for machine in self._machines:
            machine.check()
        for session in self._sessions.values():
            assert len(session.order) == len(session.done)

    # --- operations of sessions -----------------------------------------------------------

    def _operate(
        self, operation: tuple[Machine, Apply], command: Any, effects: list[Effect]
    ) -> None:
        """Do an operation once, and answer it each time the client asks."""
        machine, apply = operation
        seq, session = command.seq, self._sessions.get(command.session)
        if session is None:
            session = self._enter(command.session, seq, effects)
            if session is None:
                if not command.session and type(command) not in self._for_clients:
                    apply(command)
                return
        if seq in session.done and self._repeat(machine, session, command, effects):
            return
        if command.floor > session.floor:
            session.advance(command.floor)
        if seq < session.floor:
            return
        if len(session.done) >= self._context.limits.remembered_per_session_max:
            text = f"{len(session.done)} later operations are done, and seq {session.floor} is not"
            effects.append(Refuse(session.id, seq, Code.RESOURCE_EXHAUSTED, text))
            return
        at = len(effects)
        answer = apply(command)
        if answer is None:
            session.remember(seq, None)
            confirm = Confirm(session.id, seq)
            if len(effects) == at:
                effects.append(confirm)
            else:
                effects.insert(at, confirm)
        else:
            _answer(session, seq, answer, at, effects)

    def _enter(self, id: int, seq: int, effects: list[Effect]) -> DoneOperations | None:
        """Return a new session in this shard.

        None: the session is the broker itself, or there is no such session.
        """
        if not id:
            return None
        if id > 0 and not all(machine.admits(id) for machine in self._machines):
            text = "there is no such session (any more)"
            effects.append(Refuse(id, seq, Code.SESSION_EXPIRED, text))
            return None
        session = self._sessions[id] = DoneOperations(id)
        return session

    def _repeat(
        self,
        machine: Machine,
        session: DoneOperations,
        command: ClientCommand,
        effects: list[Effect],
    ) -> bool:
        """Answer an operation that was done before, unless it is below the floor.

        Return False if the operation must be done again.
        """
        answer = session.done[command.seq]
        if answer is not None:
            answer = machine.answer_again(command, answer)
            if answer is None:
                session.forget(command.seq)
                return False
        session.advance(command.floor)
        if command.seq >= session.floor:
            effects.append(Confirm(session.id, command.seq) if answer is None else answer)
        return True

    # --- commands for every shard ---------------------------------------------------------

    def _audit(self, command: Audit) -> None:
        self.audited = self.applied

    def _reach(self, command: FeaturesReach) -> None:
        self.features = max(self.features, command.features)

    def _end_session(self, command: SessionDown) -> None:
        self.topology_index = max(self.topology_index, command.topology)
        session = self._sessions.pop(command.session, None)
        if session is not None and command.moved:
            self._sessions[session.id] = session.confirmed()
        self._context.why_ended = command.reason
        for machine in self._machines:
            machine.end_session(command.session)

    def _limit(self, command: SetLimits) -> None:
        if command.founding and self.limits_index:
            return
        if command.topology and command.topology <= self.limits_index:
            return
        # One node's settings must not remain in force here, because other nodes have other
        # settings.
        limits = self.limits if self.limits_index else Limits()
        self._context.limits = with_changes(limits, command.changes)
        self.limits_index = command.topology or self.applied


def _answer(
    session: DoneOperations, seq: int, answer: Answer, at: int, effects: list[Effect]
) -> None:
    """Remember an answer, and put it before the operation's effects, which begin at `at`."""
    if answer is MISROUTED:
        effects.insert(at, Misrouted(session.id, seq))
        return
    if isinstance(answer, Last):
        at, answer = len(effects), answer.answer
    said: Remembered | None
    if answer is None or isinstance(answer, Reply | MessageFetched):
        said = answer
    elif isinstance(answer, Refusal):
        said = Refuse(session.id, seq, answer.code, answer.text)
    else:
        said = Reply(session.id, seq, answer)
    session.remember(seq, said)
    effects.insert(at, Confirm(session.id, seq) if said is None else said)


def format_of(beginning: bytes) -> int:
    """Return the format of a snapshot from its first bytes; 0 if the data is no snapshot.

    The format is the first field in every version, so the rest need not be read.
    """
    at = {0xDC: 3, 0xDD: 5}.get(beginning[0], 1) if beginning else 0
    head = beginning[at : at + 2]
    if len(head) < 2:
        return 0
    return head[0] if head[0] < 0x80 else head[1]


def hash_of(state: bytes) -> bytes:
    """Return the hash of a machine that has returned this snapshot."""
    hasher = new_hasher()
    hasher.update(state)
    return hasher.digest()


def new_hasher() -> blake2b:
    return blake2b(digest_size=16)
