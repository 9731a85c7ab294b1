"""Checks that each task of a shard reaches one final state and is counted once.

- The task history has one row for each record that a consumer sends and for each removed task, and
  the statistics agree with it.
- Only workers receive messages that just need finalization.
- By the end of the run, a worker has finalized every removed task whose result may be awaited.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from broker.core.shard.machine import ShardMachine
from broker.protocol import Content, encode_content, headers_of
from broker.services.history.machine import TaskMachine
from broker.services.history.statistics import with_slice
from broker.services.queues.machine import QueueMachine
from broker.wire import commands as c
from broker.wire.effects import Deliver, Effect, MessageFetched
from broker.wire.queues import DEATHS, ENDS_REMOVED, ENDS_TASKS_LOGGED, REMOVED, Reason
from broker.wire.task_ends import EndState, decode_end
from tests.simulation.rules.causes import Causes
from tests.simulation.rules.ledger import SharedRecords
from tests.simulation.rules.message_states import ObservedMessage, Place, State
from tests.simulation.rules.roles import UNCONSUMED, role_of
from tests.simulation.violation import Violation

_BODY = b'[[], {}, {"callbacks": null, "errbacks": null, "chain": null, "chord": null}]'
_ONCE = "each final state is counted once"

Row = tuple[str, str, EndState]
"""Task history row: (queue, task ID, state)."""


def task_payload(id: str, *, is_awaited: bool) -> bytes:
    headers = {"task": "sim", "id": id, "ignore_result": not is_awaited}
    return encode_content(Content({}, headers, _BODY))


def as_published(payload: bytes) -> bytes:
    """Return a task's payload without dead-letter headers. Other payloads never change."""
    headers = headers_of(payload)
    if not headers:
        return payload
    return task_payload(headers["id"], is_awaited=not headers["ignore_result"])


@dataclass
class FinalizationChecker:
    """Checker for task finalization on one shard."""

    machine: ShardMachine
    travels: SharedRecords
    is_on: bool = False
    names: dict[int, str] = field(default_factory=dict)  #: queue ID -> name
    abilities: dict[tuple[int, int], Mapping[str, object]] = field(default_factory=dict)
    tasks: dict[int, Mapping[str, object]] = field(default_factory=dict)  #: message ID -> headers
    before: dict[Place, ObservedMessage] = field(default_factory=dict)
    settled: set[tuple[int, int]] = field(default_factory=set)  #: (session, seq)
    first_is_task: dict[tuple[int, str], bool] = field(default_factory=dict)
    owed: Counter[Row] = field(default_factory=Counter)  #: rows that must appear
    allowed: Counter[Row] = field(default_factory=Counter)  #: rows that may appear
    awaited: set[Place] = field(default_factory=set)  #: messages that a worker must finalize
    out: dict[Place, int] = field(default_factory=dict)  #: removed message -> its worker's session
    ended: set[Place] = field(default_factory=set)  #: removed messages that a worker has settled
    counted: Counter[EndState] = field(default_factory=Counter)

    def check_entry(
        self,
        commands: Sequence[c.AnyCommand],
        effects: Sequence[Effect],
        causes: Causes,
        fresh: Mapping[int, c.Enqueue],
        after: dict[Place, ObservedMessage],
    ) -> None:
        """Check an applied entry. `fresh` contains the messages that it enqueued."""
        for command in commands:
            if isinstance(command, c.QueueCreate):
                self.names[command.queue] = command.name
            elif isinstance(command, c.Subscribe):
                self.abilities[command.session, command.consumer] = command.arguments or {}
        told = self._reported_rows(commands)
        for id, command in fresh.items():
            self._record_enqueue(id, command, causes, after)
        for place, was in self.before.items():
            if place[1] in self.tasks and after.get(place) != was:
                self._changed(place, was, after.get(place), causes)
        self._rows(told)
        for effect in effects:
            if isinstance(effect, Deliver | MessageFetched):
                self._delivered(effect)
        self.before = after
        self.is_on |= any(isinstance(command, c.EndsBegin) for command in commands)

    def _reported_rows(self, commands: Sequence[c.AnyCommand]) -> Counter[Row]:
        """Return the rows that consumers reported, and record the removed tasks they finalized."""
        held = {place: was.session for place, was in self.before.items() if was.state is State.OUT}
        told: Counter[Row] = Counter()
        for command in commands:
            if isinstance(command, c.SessionDown):
                held = {place: by for place, by in held.items() if by != command.session}
                self.out = {place: by for place, by in self.out.items() if by != command.session}
            elif isinstance(command, c.QueueDrop):
                held = {place: by for place, by in held.items() if place[0] != command.queue}
            elif isinstance(command, c.Settle) and command.outcome != c.Outcome.BEGUN:
                if (command.session, command.seq) in self.settled:
                    continue
                self.settled.add((command.session, command.seq))
                for at, id in enumerate(command.ids):
                    place = (command.queue, id)
                    end = decode_end(command.ends[at]) if command.ends else None
                    if self.out.get(place) == command.session:
                        del self.out[place]
                        if command.outcome not in (c.Outcome.REQUEUE, c.Outcome.RELEASE):
                            self.ended.add(place)
                    elif held.get(place) == command.session:
                        del held[place]
                        if end is not None:
                            told[self.names[command.queue], end.task_id, end.state] += 1
        return told

    def _record_enqueue(
        self, id: int, command: c.Enqueue, causes: Causes, after: dict[Place, ObservedMessage]
    ) -> None:
        headers = headers_of(causes.enqueued[id].payload)
        dedup = (command.options or {}).get("dedup_id") if command.session > 0 else None
        is_twin = dedup is not None and command.payload in self.travels.twins
        if headers:
            self.tasks[id] = headers
        for queue in command.queues:
            if dedup is not None and not is_twin:
                self.first_is_task[queue, dedup] = bool(headers) and self.is_on
            if not headers:
                continue
            if is_twin and dedup is not None:
                is_sure = self.first_is_task.get((queue, dedup), False)
                self._expect((queue, id), EndState.MERGED, is_sure=is_sure)
            else:
                self._changed(
                    (queue, id), ObservedMessage(State.READY), after.get((queue, id)), causes
                )

    def _changed(
        self, place: Place, was: ObservedMessage, now: ObservedMessage | None, causes: Causes
    ) -> None:
        if now is not None:
            if now.transfer is not None and now.transfer.reason in (Reason.EXPIRED, Reason.MAXLEN):
                self._expect(place, EndState.REVOKED, is_sure=False)  # it may still run elsewhere
        elif was.state in (State.READY, State.SCHEDULED):
            is_sure = DEATHS not in self.tasks[place[1]] and not causes.ended
            self._expect(
                place, EndState.REVOKED, is_sure=is_sure and place[0] not in causes.dropped
            )
        elif was.state is not State.OUT or causes.returned_by(place, was.session):
            is_kept = was.state is State.PARKED and place not in causes.woken
            if not is_kept:
                self._expect(place, EndState.REVOKED, is_sure=False)

    def _expect(self, place: Place, state: EndState, *, is_sure: bool) -> None:
        name, headers = self.names[place[0]], self.tasks[place[1]]
        is_sure = is_sure and self.is_on
        (self.owed if is_sure else self.allowed)[name, str(headers["id"]), state] += 1
        if is_sure and not headers["ignore_result"] and role_of(name) not in UNCONSUMED:
            self.awaited.add(place)

    def _rows(self, told: Counter[Row]) -> None:
        history = self.machine[TaskMachine].history
        count = history.next - 1 - self.counted.total()
        for _, _, queue, data in history.rows[len(history.rows) - count :]:
            end = decode_end(data)
            assert end is not None
            row = (queue, end.task_id, end.state)
            reason = next((each for each in (told, self.owed, self.allowed) if each[row]), None)
            if reason is None:
                raise Violation(_ONCE, f"nothing explains the row {row}")
            reason[row] -= 1
            self.counted[end.state] += 1
        if +told:
            raise Violation(_ONCE, f"the history lacks {+told}")

    def _delivered(self, effect: Deliver | MessageFetched) -> None:
        place, was = (effect.queue, effect.id), self.before.get((effect.queue, effect.id))
        ending, said = 0, {}
        if isinstance(effect, Deliver):
            ending, said = effect.ending, self.abilities[effect.session, effect.consumer]
        is_apart = was is not None and was.is_apart
        if not said.get(ENDS_REMOVED) and (
            ending >= REMOVED or (is_apart and not said.get(ENDS_TASKS_LOGGED))
        ):
            raise Violation(
                "only workers finalize tasks", f"{effect} goes to a consumer with {said}"
            )
        if ending < REMOVED:
            return
        if place in self.ended and was is None:
            raise Violation("no delivery after settlement", f"{effect} was already finalized")
        key = (self.machine.shard, *place, effect.token)
        self.travels.handed[key] = (effect.session, effect.count)
        self.out[place] = effect.session

    def pending_work(self) -> list[str]:
        """Describe the finalizations that are still pending."""
        return [
            f"{len(each)} tasks of {name} need finalization"
            for (_, name), each in self.machine[QueueMachine].view.pending_finalizations.items()
            if each.unsorted or each.following or role_of(name) not in UNCONSUMED
        ]

    def finish(self) -> None:
        if +self.owed:
            raise Violation(_ONCE, f"the history lacks {+self.owed}")
        if missing := sorted(self.awaited - self.ended):
            raise Violation(
                "every task reaches a final state", f"no worker has finalized {missing}"
            )
        kept = self.machine[TaskMachine].numbers
        totals = with_slice(kept.trends, kept.fine.open, kept.fine.start_ms).values()
        numbers = Counter(
            {
                state: sum(each.states[state] for each in totals)
                for state in EndState
                if state < EndState.EXPECTED
            }
        )
        if +numbers != +self.counted:
            raise Violation(_ONCE, f"the statistics have {+numbers}, the history {self.counted}")
