"""The result service of a node: task results, counters and chords."""

from __future__ import annotations

from typing import Final, get_args

from broker.results import routes
from broker.results.machine import Progress, ResultMachine
from broker.results.watchers import Watchers, WatchingSession
from broker.sessions.queries import Questions, View
from broker.sessions.service import Host, Service
from broker.shard.applied_entry import AppliedEntry
from broker.shard.contract import Refusal
from broker.shard.shard import Shard
from broker.wire.commands import command_id
from broker.wire.effects import SessionGone, ValueStored
from broker.wire.features import Feature
from broker.wire.plans import KEYS_PER_QUESTION, Caller, Plan, many
from broker.wire.results import ResultOperation

# --- Answer questions about results, as the leader of their shard ---
#
#     get, watch, unwatch --by shard, `KEYS_PER_QUESTION` each--> leaders --> gathered --> answer
#     chord values ----------------------------------------------> leader ---------------> answer
#
# A read makes no log entry. The leader makes sure that it still leads, and answers from its state
# (see `queries`).
#
# A watch gets an answer and adds an interest in the same moment. So the answer has all values
# stored before, and the client is told of all values stored later. The leader need not make sure
# that it still leads: if there is another leader, the client sends all its interests again.


ANSWER_BYTES: Final = 512 << 10
"""Most bytes of values in the answer to one question. One value always fits."""


def _value(shard: Shard, key: bytes) -> tuple[int, bytes | None]:
    """Return (id, value) of a key. The id is 0 for a counter, and if there is no value."""
    found = shard.machine[ResultMachine].find(key)
    if found is None:
        return 0, None
    if found.number is not None:
        return 0, b"%d" % found.number
    return found.id, shard.stored(found.id).value


def _standing(shard: Shard, key: bytes) -> tuple[int, bytes | None]:
    """Return the same for a session that watches. For a counter, the id is the highest possible
    now.

    The client compares this id with those of other news, to tell earlier values from later ones.
    """
    id, value = _value(shard, key)
    if value is not None and not id:
        id = command_id(shard.machine.applied + 1, 0) - 1
    return id, value


class ResultService(Service):
    """Stores values by key, and tells the sessions that watch a key of new values."""

    machine = ResultMachine
    operations = get_args(ResultOperation)
    effects = (ValueStored,)

    def __init__(self, host: Host) -> None:
        self._cluster, self._sessions = host.cluster, host.sessions
        self.watchers = Watchers(host.cluster, host.sessions)

    def route(self, caller: Caller, operation: ResultOperation, fresh: bool) -> Plan:
        epoch = self._sessions.by_session[caller.session].epoch
        return routes.result_plan(caller, epoch, operation, self._cluster.config)

    def carry_out(self, entry: AppliedEntry, effect: ValueStored) -> None:
        """Tell the sessions that watch a key of its new value."""
        number = entry.shard
        if not self.watchers.is_watched(number, entry.term, effect.key):
            return
        if effect.number is not None:
            self.watchers.tell(number, effect.key, effect.id, b"%d" % effect.number)
        else:
            command = self._cluster.shards[number].stored(effect.id)
            self.watchers.tell(number, effect.key, effect.id, command.value)

    def tick(self) -> None:
        for shard in self._cluster.shards.values():
            if shard.in_service and len(shard.machine[ResultMachine]):
                self._cluster.enable(shard, Feature.RESULT_EVICTION)

    def follow(self, number: int) -> None:
        self.watchers.drop(number)

    def metadata_changed(self, applied: AppliedEntry) -> None:
        for effect in applied.effects:
            if type(effect) is SessionGone:
                self.watchers.gone(effect.session)

    def metadata_restored(self) -> None:
        self.watchers.look_again()

    # --- questions ------------------------------------------------------------------------

    def register(self, questions: Questions) -> None:
        """Register the questions. Values are read from the newest state.

        Any leader in service may take an interest, so `newest` is False for those.
        """
        for of, weight in ((str, 2), (many, 32)):
            questions.register(of(routes.GET), routes.GetQuestion, self._get, weight)
            questions.register(
                of(routes.WATCH), routes.WatchQuestion, self._watch, weight, newest=False
            )
            questions.register(
                of(routes.UNWATCH), routes.UnwatchQuestion, self._unwatch, weight, newest=False
            )
        questions.register(routes.CHORD_VALUES, routes.ChordQuestion, self._chord_values, 32)

    def _get(self, view: View, question: routes.GetQuestion) -> list[bytes | int | None]:
        shard, left = self._cluster.shards[view.shard], ANSWER_BYTES
        values: list[bytes | int | None] = []
        for key in question.keys:
            value: bytes | int | None = routes.LATER if left <= 0 else _value(shard, key)[1]
            value, left = routes.fitting(value, left)
            values.append(value)
        return values

    def _watch(
        self, view: View, question: routes.WatchQuestion
    ) -> list[tuple[int, int, int, bytes | int | None]] | Refusal:
        shard, left = self._cluster.shards[view.shard], ANSWER_BYTES
        term = shard.raft.term if shard.in_service else 0  # 0: the client must send it again
        if term:
            watcher = WatchingSession(question.session, question.epoch, question.node, question.seq)
            refusal = self.watchers.watch(view.shard, term, watcher, question.keys)
            if refusal is not None:
                return refusal
        told: list[tuple[int, int, int, bytes | int | None]] = []
        for _, key in question.keys:
            id, value = (0, routes.LATER) if left <= 0 else _standing(shard, key)
            value, left = routes.fitting(value, left)
            told.append((view.shard, term, id, value))
        return told

    def _unwatch(self, view: View, question: routes.UnwatchQuestion) -> None:
        self.watchers.unwatch(view.shard, question.session, question.seq, question.keys)

    def _chord_values(
        self, view: View, question: routes.ChordQuestion
    ) -> tuple[list[bytes], int | None] | tuple[list[bytes], None, Progress | None]:
        shard, left = self._cluster.shards[view.shard], ANSWER_BYTES
        if question.progress:
            return [], None, shard.machine[ResultMachine].progress(question.group)
        ids = shard.machine[ResultMachine].part_ids(question.group)
        values: list[bytes] = []
        for id in ids[question.start : question.start + KEYS_PER_QUESTION]:
            command = shard.stored(id)
            if values and len(command.value) > left:
                break
            left -= len(command.value)
            values.append(command.value)
        end = question.start + len(values)
        return values, end if end < len(ids) else None
