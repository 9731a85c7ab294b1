"""Plans operations on individual messages and routes them to the shards that store them."""

from collections.abc import Sequence
from functools import partial
from typing import Any, Final

import msgspec

from broker import protocol as p
from broker.config import Config
from broker.core.metadata.records import QueueRecord
from broker.core.metadata.topology import Topology
from broker.errors import Code
from broker.protocol import task_key
from broker.wire import commands as c
from broker.wire import plans
from broker.wire import queues as wire
from broker.wire.base import convert_struct
from broker.wire.commands import command_for, encode
from broker.wire.peers import ReplyRecord
from broker.wire.task_ends import KEPT_BYTES_MAX

SelectionOperation = p.RemoveMessages | p.WakeMessages | p.MoveMessages
_TaskOperation = p.FindTasks | p.RevokeTasks | p.DismissTasks
MessageOperation = SelectionOperation | p.Browse | _TaskOperation

KEYS_PER_QUESTION: Final = 4
"""Maximum number of task keys in one query to a shard, which answers it in a single step."""
TASK_ID_MAX: Final = KEPT_BYTES_MAX
"""Maximum length of a task id in a search.

It must be large enough for the id of any message that the task history keeps.
"""


class MessagePlanner:
    """Plans operations on queued messages, using only the local copy of the topology."""

    def __init__(self, topology: Topology, limits: Config) -> None:
        self._topology, self._limits = topology, limits

    def validation_error(self, operation: MessageOperation) -> str:
        """Validate an operation's own fields. Return the first error message, or ""."""
        name_fault = partial(self._limits.length_error, limit="name_bytes_max")
        match operation:
            case p.Browse(task=task, task_id=id, key=key):
                fault = _browse_error(operation) or name_fault("task", task)
                return fault or name_fault("task_id", id) or name_fault("key", key)
            case p.FindTasks(task_ids=ids):
                return _too_many_error("task_ids", ids, wire.TASKS_MAX) or _too_long_error(ids)
            case p.RevokeTasks(keys=keys) | p.DismissTasks(keys=keys):
                return _too_many_error("keys", keys, wire.REVOKED_MAX) or _invalid_id_error(
                    "keys", keys
                )
            case _:
                chosen = operation.ids
                return _too_many_error("ids", chosen, wire.SELECTED_MAX) or _invalid_id_error(
                    "ids", chosen
                )

    def browse(self, operation: p.Browse, record: QueueRecord, place: plans.Place) -> plans.Query:
        """Return the `Browse` query for the queue's shard."""
        question = convert_struct(wire.BrowseQuestion, operation, queue=record.id, name=record.name)
        return plans.make_query(place, wire.BROWSE, question)

    def select(
        self,
        caller: plans.Caller,
        operation: SelectionOperation,
        record: QueueRecord,
        place: plans.Place,
        fresh: bool,
        by: str,
    ) -> plans.Plan:
        """Plan the removal, waking or moving of the messages that an operation lists.

        If it lists no messages, the operation is only validated.
        """
        if isinstance(operation, p.MoveMessages):
            missing = self._missing_destination_error(
                caller.vhost, operation.exchange, operation.routing_key
            )
            if missing and not fresh:
                return plans.STALE
            if missing:
                raise plans.OperationRefused(Code.NOT_FOUND, missing)
        who = {"by": by} if isinstance(operation, p.RemoveMessages) else {}
        command = command_for(operation, caller, queue=record.id, **who)
        return (
            [plans.Send(place, encode(command))] if operation.ids else p.Replied(operation.seq, 0)
        )

    def find(self, caller: plans.Caller, operation: p.FindTasks) -> plans.Gather:
        """Plan a search for tasks by id, as small queries to every shard that has queues."""
        names: dict[int, list[str]] = {}
        for id in operation.task_ids:
            names.setdefault(task_key(id), []).append(id)
        keys, each = tuple(names), KEYS_PER_QUESTION
        vhost = caller.vhost if operation.removed else None
        parts = [wire.FindQuestion(keys[at : at + each], vhost) for at in range(0, len(keys), each)]
        queries = [
            plans.make_query(shard, wire.FIND, part)
            for part in parts
            for shard in range(1, self._limits.shards)
        ]

        def join(answers: list[msgspec.Raw]) -> p.AnyAnswer:
            found: list[tuple[Any, ...]] = []
            for row in (row for answer in answers for row in _found.decode(answer)):
                record, tasks = self._topology.queue_by_id(row.queue), names.get(row.key, ())
                if row.ending:
                    where = (row.name, row.id, row.state, row.ending, row.detail)
                    found += [(task, *where) for task in tasks]
                elif record is not None and record.vhost == caller.vhost:
                    found += [(task, record.name, row.id, row.state) for task in tasks]
            return p.Replied(operation.seq, sorted(found))

        return plans.Gather(queries, join)

    def revoke(self, caller: plans.Caller, operation: p.RevokeTasks, by: str) -> plans.Saga:
        """Revoke tasks shard by shard. Each shard deduplicates retries of the command."""
        removed = marked = 0
        command = convert_struct(c.Revoke, operation, caller, by=by)
        for shard in range(1, self._limits.shards):
            result = yield plans.Send(shard, encode(command))
            match result:
                case ReplyRecord(value=(int() as here, int() as held)):
                    removed, marked = removed + here, marked + held
        return p.Replied(operation.seq, (removed, marked))

    def dismiss(self, caller: plans.Caller, operation: p.DismissTasks) -> plans.Saga:
        """Dismiss tasks shard by shard."""
        removed, command = 0, convert_struct(c.Dismiss, operation, caller)
        for shard in range(1, self._limits.shards):
            match (yield plans.Send(shard, encode(command))):
                case ReplyRecord(value=int() as here):
                    removed += here
        return p.Replied(operation.seq, removed)

    def _missing_destination_error(self, vhost: str, exchange: str, key: str | None) -> str:
        """Return an error message if a move's destination is not in the local topology, or ""."""
        if exchange and self._topology.exchange(vhost, exchange) is None:
            return f"exchange '{exchange}' does not exist in vhost '{vhost}'"
        if key is None or self._is_routable(vhost, exchange, key):
            return ""
        if exchange:
            return f"routing_key: exchange '{exchange}' routes '{key}' to no queue"
        return f"destination queue '{key}' does not exist in vhost '{vhost}'"

    def _is_routable(self, vhost: str, exchange: str, key: str) -> bool:
        """Return whether a routing key reaches a queue, or may do so depending on headers."""
        asked = False

        def headers() -> dict[str, object]:
            nonlocal asked
            asked = True
            return {}

        return bool(self._topology.route(vhost, exchange, key, headers)) or asked


class _FoundRow(msgspec.Struct, frozen=True, array_like=True):
    """A row in the response to a `FindQuestion`."""

    key: int
    queue: int
    id: int
    state: str
    name: str = ""
    ending: int = 0
    detail: str = ""


_found = msgspec.msgpack.Decoder(list[_FoundRow])


def _browse_error(operation: p.Browse) -> str:
    if operation.state not in wire.STATES:
        return f"state '{operation.state}' is not one of {', '.join(wire.STATES)}"
    bounds = (
        ("limit", 1, wire.LIMIT_MAX),
        ("preview", 0, wire.PREVIEW_MAX),
        ("older_ms", 0, 1 << 53),
    )
    if fault := plans.range_error(operation, bounds):
        return fault
    after = operation.after
    length = 2 if operation.state in (wire.MessageState.READY, wire.MessageState.SCHEDULED) else 1
    if after is not None and (len(after) != length or _invalid_id_error("after", after)):
        return f"after must be the `next` cursor from a page of {operation.state} messages"
    return _too_many_error("ids", operation.ids, wire.LIMIT_MAX) or _invalid_id_error(
        "ids", operation.ids
    )


def _too_long_error(task_ids: Sequence[str]) -> str:
    longest = max(map(len, task_ids), default=0)
    if longest <= TASK_ID_MAX:
        return ""
    return f"task_ids has an id of {longest} characters; at most {TASK_ID_MAX} are allowed"


def _too_many_error(field: str, items: Sequence[object], limit: int) -> str:
    if len(items) <= limit:
        return ""
    return f"{field} has {len(items)} items; at most {limit} are allowed at a time"


def _invalid_id_error(field: str, numbers: tuple[Any, ...]) -> str:
    wrong = next((number for number in numbers if not 0 <= number < 1 << 64), None)
    return "" if wrong is None else f"{field} contains {wrong}, which is not between 0 and 2^64 - 1"
