"""One step of a scan for the chords that a shard's unfinished tasks lead to.

Messages are read in the order of their IDs, whatever their state, so none can change its state to
escape the scan. A task's successor is published before the task's own message is removed.
"""

import re
from collections.abc import Iterator
from typing import Any, Final

import msgspec

from broker.core.cluster.cluster import Cluster
from broker.core.sessions.queries import View
from broker.services.queues.machine import QueueMachine
from broker.tasks.model.chord_keys import LEADS_TO
from broker.tasks.model.links import REPAIRS_PART
from broker.wire.commands import last_id
from broker.wire.live_tasks import ChordsQuestion, ScannedChords
from broker.wire.queues import KEPT_QUEUES

STEP_MESSAGES: Final = 400
STEP_BYTES: Final = 1 << 20
"""Limits of one step: the messages read, and their approximate size."""
_GROUP_ID: Final = re.compile(rb'"group_id": ?"([ !#-~]{1,255})"')
"""An option of a later step in a JSON body. Workers before 0.6.0 do not set `LEADS_TO`."""


class _Properties(msgspec.Struct):
    chords: list[str] = msgspec.field(default_factory=list, name=LEADS_TO)


class _Headers(msgspec.Struct):
    group: Any = None
    repairs: Any = msgspec.field(default=None, name=REPAIRS_PART)


class _Content(msgspec.Struct, array_like=True):
    properties: _Properties
    headers: _Headers


_decode: Final = msgspec.msgpack.Decoder(_Content).decode


def scan_chords(cluster: Cluster, view: View, question: ChordsQuestion) -> ScannedChords:
    """Read the next batch of messages. Removed and failed tasks are not unfinished."""
    machine, end = view.machine[QueueMachine], last_id(view.machine.applied)
    low, span = question.after + 1, min(question.span or end, end)
    while span and machine.count_between(low, low + span) > STEP_MESSAGES:
        span //= 2
    high = min(low + span, end)
    groups: set[str] = set()
    removed, size = machine.removed_between(low, high), 0
    for id in machine.ids_between(low, high):
        if size > STEP_BYTES:
            high, span = id - 1, span // 2
            break
        if id not in removed:
            message = view.message(id)
            size += len(message.payload)
            queues = filter(None, map(cluster.topology.queue_by_id, message.queues))
            names = {each.name for each in queues if each.vhost == question.vhost}
            if names - set(KEPT_QUEUES):  # those tasks have already failed their chords
                groups.update(_groups_of(message.payload))
    return ScannedChords(list(groups), high, 2 * span + 1, high == end)


def _groups_of(payload: bytes) -> Iterator[str]:
    try:
        content = _decode(payload)
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError, TypeError, OverflowError:
        return
    yield from content.properties.chords or map(bytes.decode, _GROUP_ID.findall(payload))
    if isinstance(content.headers.group, str):
        yield content.headers.group
    match content.headers.repairs:
        case [str(group), _]:  # an operator's retry of a part
            yield group
