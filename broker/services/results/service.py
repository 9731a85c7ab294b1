"""A node's result service, which handles task results, counters and chords."""

from bisect import bisect_right
from collections.abc import Callable
from functools import partial
from typing import Any, Final, get_args

from broker.core.sessions.queries import WEIGHT_PER_ITERATION, DeferredAnswer, QueryDispatcher, View
from broker.core.sessions.service import Host, Service
from broker.core.shard.applied_entry import AppliedEntry
from broker.core.shard.contract import Refusal
from broker.core.shard.shard import Shard
from broker.errors import Code
from broker.services.results import routes
from broker.services.results.archive.archiver import Archiver
from broker.services.results.erasable import find_erasable
from broker.services.results.machine import Progress, ResultMachine
from broker.services.results.open_chords import find_open_chords
from broker.services.results.records import ENDED
from broker.services.results.watchers import Watchers, WatchingSession
from broker.wire import cancellations
from broker.wire.commands import command_id
from broker.wire.effects import SessionGone, ValueStored
from broker.wire.erasure import FIND_RESULTS, ErasableQuestion, ErasableStep
from broker.wire.features import Release
from broker.wire.plans import KEYS_PER_QUESTION, Caller, OperationRefused, Plan, bulk_kind
from broker.wire.results import (
    CountOldResults,
    FoundChords,
    OldResults,
    PurgeResults,
    PutResult,
    ResultCommand,
    ResultOperation,
    ResultsSeal,
)

# --- Result queries, served by the shard's leader ---
#
# The keys of a get, watch or unwatch request are split by shard into queries of at most
# `KEYS_PER_QUESTION` keys, and the leaders' responses are merged. A request for a chord's values
# goes to a single leader.
#
# A read creates no log entry. The leader confirms its leadership and responds from its current
# state.
#
# A watch reads the current values and subscribes atomically, so the response covers all earlier
# values and notifications cover all later ones. It needs no leadership check, because the client
# resends all of its watches after a leader change.


ANSWER_BYTES: Final = 512 << 10
"""Maximum size of the values in one query's response. At least one value is always returned."""


BLOCKS_READ_MAX: Final = 8
"""Maximum number of archive blocks read per query. The client requests the remaining keys again."""
INDEXED_PER_STEP: Final = 8
"""Maximum number of blocks indexed in one step, which takes about 2 ms."""


def _value(archiver: Archiver, key: bytes) -> tuple[int, bytes | None]:
    """Return a key's command id and value. The id is 0 for a counter or a missing value."""
    shard = archiver.shard
    found = shard.machine[ResultMachine].find(key)
    if found is None:
        archived = archiver.find(key)
        return (0, None) if archived is None else (archived.record.place, archived.value)
    if found.number is not None:
        return 0, b"%d" % found.number
    return found.id, shard.read_value_command(found.id).value


def _watch_value(archiver: Archiver, key: bytes) -> tuple[int, bytes | None]:
    """Return a key's id and value for a watch response.

    The client compares ids to order this value against notifications, so a counter gets the highest
    id that is currently possible.
    """
    id, value = _value(archiver, key)
    if value is not None and not id:
        id = command_id(archiver.shard.machine.applied + 1, 0) - 1
    return id, value


class ResultService(Service):
    """A key-value service that notifies watching sessions when a value is stored."""

    machine = ResultMachine
    operations = get_args(ResultOperation)
    effects = (ValueStored,)
    delayed = get_args(ResultCommand)
    commands = (ResultsSeal,)

    def __init__(self, host: Host) -> None:
        self._cluster, self._sessions = host.cluster, host.sessions
        self.watchers = Watchers(host.cluster, host.sessions)
        self._archivers: dict[int, Archiver] = {}

    def _archiver(self, number: int) -> Archiver:
        shard, archiver = self._cluster.shards[number], self._archivers.get(number)
        if archiver is None or archiver.shard is not shard:
            archiver = self._archivers[number] = Archiver(
                shard, self._cluster.config.recent_results
            )
        return archiver

    def before_log(self, shard: Shard, session: int, command: bytes, topology: int) -> None:
        archiver = self._archiver(shard.number)
        if shard.in_service:
            archiver.submit(session, command, topology)
        else:  # the previous leader's entries may still archive the key
            archiver.wait(partial(archiver.submit, session, command, topology))

    def after_log(self, entry: AppliedEntry, command: ResultsSeal) -> None:
        archiver = self._archiver(entry.shard)
        archiver.note_sealed()
        self._cluster.defer(archiver.resume)
        self._cluster.defer(self._seal)

    def lead(self, shard: Shard) -> None:
        self._cluster.defer(self._archiver(shard.number).resume)

    def route(self, caller: Caller, operation: ResultOperation, fresh: bool) -> Plan:
        is_purge = type(operation) in (CountOldResults, PurgeResults)
        if is_purge and (why := self._cluster.lacks(Release.V0_6)):
            raise OperationRefused(Code.PRECONDITION_FAILED, why)
        epoch = self._sessions.by_session[caller.session].epoch
        is_reserved = (
            type(operation) is PutResult
            and operation.key.startswith(cancellations.PREFIX)
            and not self._cluster.lacks(Release.V0_6)
        )
        config = self._cluster.config
        return routes.result_plan(caller, epoch, operation, config, is_reserved=is_reserved)

    def execute_effect(self, entry: AppliedEntry, effect: ValueStored) -> None:
        """Send a key's new value to the sessions that are watching the key."""
        number = entry.shard
        if not self.watchers.is_watched(number, entry.term, effect.key):
            return
        if effect.number is not None:
            self.watchers.notify(number, effect.key, effect.id, b"%d" % effect.number)
        else:
            command = self._cluster.shards[number].read_value_command(effect.id)
            self.watchers.notify(number, effect.key, effect.id, command.value)

    def tick(self) -> None:
        cluster = self._cluster
        for number, shard in cluster.shards.items():
            machine = shard.machine[ResultMachine]
            if machine.blocks or number in self._archivers:
                self._archiver(number).tick()
        self._index()
        self._seal()

    def run_maintenance(self) -> None:
        self.watchers.record_usage()

    def _index(self) -> None:
        """Index a batch of blocks for one shard, preferring shards that this node leads."""
        behind = [
            each
            for each in self._current_archivers()
            if not (each.is_indexed or each.shard.receiving)
        ]
        for archiver in sorted(behind, key=lambda each: not each.shard.in_service):
            if archiver.index_blocks(INDEXED_PER_STEP):
                archiver.resume()
                self._cluster.defer(self._index)
                return

    def _seal(self) -> None:
        """Perform one step of building an archive block, and schedule the next step.

        A block needs space before the sweeper frees the values that it replaces, so archiving waits
        while a disk is nearly full.
        """
        due = [each for each in self._current_archivers() if each.can_seal]
        if due and not self._cluster.is_disk_critical():
            max(due, key=lambda each: each.backlog).seal_step()
            self._cluster.defer(self._seal)

    def _current_archivers(self) -> list[Archiver]:
        shards, archivers = self._cluster.shards, self._archivers.values()
        return [each for each in archivers if shards.get(each.shard.number) is each.shard]

    def follow(self, number: int) -> None:
        self.watchers.drop(number)
        if number not in self._cluster.shards:
            self._archivers.pop(number, None)
        elif number in self._archivers:
            self._archivers[number].resign()

    def metadata_changed(self, applied: AppliedEntry) -> None:
        for effect in applied.effects:
            if type(effect) is SessionGone:
                self.watchers.drop_session(effect.session)

    def metadata_restored(self) -> None:
        self.watchers.drop_ended_sessions()

    # --- queries --------------------------------------------------------------------------

    def register(self, questions: QueryDispatcher) -> None:
        """Register the query handlers.

        Reads require the latest state. Watches use `newest=False`, because any leader that is in
        service may accept them.
        """
        get, watch = (
            partial(self._run_when_indexed, self._get),
            partial(self._run_when_indexed, self._watch),
        )
        for of, weight in ((str, 2), (bulk_kind, 32)):
            questions.register(of(routes.GET), routes.GetQuestion, get, weight)
            questions.register(of(routes.WATCH), routes.WatchQuestion, watch, weight, newest=False)
            questions.register(
                of(routes.UNWATCH), routes.UnwatchQuestion, self._unwatch, weight, newest=False
            )
        chord_values = partial(self._run_when_indexed, self._chord_values)
        questions.register(routes.CHORD_VALUES, routes.ChordQuestion, chord_values, 32)
        questions.register(FIND_RESULTS, ErasableQuestion, self._erasable, WEIGHT_PER_ITERATION)
        questions.register(
            routes.OPEN_CHORDS, routes.OpenChordsQuestion, self._open_chords, WEIGHT_PER_ITERATION
        )
        questions.register(
            routes.OLD_RESULTS, routes.OldResultsQuestion, self._old_results, WEIGHT_PER_ITERATION
        )

    def _old_results(self, view: View, question: routes.OldResultsQuestion) -> OldResults:
        machine = self._cluster.shards[view.shard].machine
        first_newer = bisect_right(
            range(machine.applied + 1),
            question.until_ms,
            key=lambda index: machine.time_of(command_id(index, 0)),
        )
        before = command_id(first_newer, 0)
        count = machine[ResultMachine].count_before(before) if before else 0
        return OldResults(count, before, self._cluster.config.shards - 1)

    def _open_chords(self, view: View, question: routes.OpenChordsQuestion) -> FoundChords:
        cluster = self._cluster
        return find_open_chords(cluster.shards[view.shard], question, cluster.config.shards - 1)

    def _erasable(self, view: View, question: ErasableQuestion) -> ErasableStep:
        return find_erasable(self._cluster.shards[view.shard], question)

    def _run_when_indexed(
        self, handler: Callable[[View, Any], object], view: View, question: Any
    ) -> object:
        """Run a query handler, deferring it until the shard's archive index is complete."""
        archiver = self._archiver(view.shard)
        if archiver.is_ready():
            return handler(view, question)
        answer = DeferredAnswer()
        archiver.wait(lambda: answer.respond(handler(view, question)))
        return answer

    def _get(self, view: View, question: routes.GetQuestion) -> list[bytes | int | None]:
        archiver, left = self._archiver(view.shard), ANSWER_BYTES
        read_max = archiver.blocks_read + BLOCKS_READ_MAX
        values: list[bytes | int | None] = []
        for key in question.keys:
            is_full = left <= 0 or archiver.blocks_read >= read_max
            value: bytes | int | None = (
                routes.DEFERRED_VALUE if is_full else _value(archiver, key)[1]
            )
            value, left = routes.fit_to_budget(value, left)
            values.append(value)
        return values

    def _watch(
        self, view: View, question: routes.WatchQuestion
    ) -> list[tuple[int, int, int, bytes | int | None]] | Refusal:
        shard, left = self._cluster.shards[view.shard], ANSWER_BYTES
        term = shard.raft.term if shard.in_service else 0  # 0 makes the client resend the watch
        if term:
            watcher = WatchingSession(question.session, question.epoch, question.node, question.seq)
            refusal = self.watchers.watch(view.shard, term, watcher, question.keys)
            if refusal is not None:
                return refusal
        told: list[tuple[int, int, int, bytes | int | None]] = []
        archiver = self._archiver(view.shard)
        read_max = archiver.blocks_read + BLOCKS_READ_MAX
        for _, key in question.keys:
            is_full = left <= 0 or archiver.blocks_read >= read_max
            id, value = (0, routes.DEFERRED_VALUE) if is_full else _watch_value(archiver, key)
            value, left = routes.fit_to_budget(value, left)
            told.append((view.shard, term, id, value))
        return told

    def _unwatch(self, view: View, question: routes.UnwatchQuestion) -> None:
        self.watchers.unwatch(view.shard, question.session, question.seq, question.keys)

    def _chord_values(
        self, view: View, question: routes.ChordQuestion
    ) -> tuple[list[bytes], int | None] | tuple[list[bytes], None, Progress | None]:
        shard, left = self._cluster.shards[view.shard], ANSWER_BYTES
        if question.progress:
            progress = shard.machine[ResultMachine].progress(question.group)
            archived = None if progress else self._archiver(view.shard).find(question.group)
            if archived is not None and archived.record.flags & ENDED:
                progress = archived.record.place, archived.record.place, False, True
            return [], None, progress
        start = question.start  # one more id than a page shows whether another page follows
        ids = shard.machine[ResultMachine].part_ids(
            question.group, start, start + KEYS_PER_QUESTION + 1
        )
        values: list[bytes] = []
        for id in ids[:KEYS_PER_QUESTION]:
            command = shard.read_value_command(id)
            if values and len(command.value) > left:
                break
            left -= len(command.value)
            values.append(command.value)
        return values, start + len(values) if len(values) < len(ids) else None
