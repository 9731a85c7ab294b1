"""Searches a shard's task results for a phrase, so that an erasure can delete them.

The store knows only the digest of each key. A result contains its task's ID, however, so the key is
found by hashing the IDs in the value. This also restricts the search to one virtual host. Chord
data names its own key instead.
"""

import json
import re
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

from broker.core.shard.shard import Shard
from broker.services.results.archive.pages import BlockReader
from broker.services.results.machine import ResultMachine
from broker.services.results.records import IS_NUMBER, KEY_BYTES, split
from broker.services.results.routes import group_digest, key_digest
from broker.tasks.model.chord_keys import BODY, KEY_FIELD, OFFER, REPAIR
from broker.text.encoded_bodies import searchable_result
from broker.text.phrases import Phrase, string_at
from broker.wire import commands as c
from broker.wire.erasure import (
    RESULT_KEYS,
    ChordCopy,
    Erasable,
    ErasableQuestion,
    ErasableStep,
    Unsearched,
)

STEP_RESULTS: Final = 256
STEP_BYTES: Final = 1 << 20
"""Limits of one search step: the number of commands, and the approximate bytes read."""

_JSON_ID: Final = re.compile(rb'"(?:task_)?id": ?("(?:[^"\\]|\\.)+")')
_BINARY_ID: Final = re.compile(rb"(?:\x8c\x07task_id\x94|\xa7task_id)(?=.)", re.DOTALL)
"""The key that precedes the ID in a pickled or msgpack result."""
_KEY_FIELD: Final = re.compile(
    KEY_FIELD.encode()
    + rb'(?:": ?(?P<json>"(?:[^"\\]|\\.)+")|: (?P<yaml>[\w-]+)|\x94?(?=[\x8c\xa0-\xbf\xd9]))'
)
_UUID: Final = re.compile(rb"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}")


def find_erasable(shard: Shard, question: ErasableQuestion) -> ErasableStep:
    """Return the task IDs of the next batch of matching results, oldest first.

    Results move forward in the log when they are archived, so this order cannot miss one. The
    cursor is the distance from the next command ID to the highest possible one.
    """
    machine, text = shard.machine[ResultMachine], question.filter.text.strip()
    phrase, whole = Phrase(text, embedded=question.embedded), Phrase(text)
    highest, end = (1 << 63) - 1, c.last_id(shard.applied)
    low, high = highest - question.before, end
    while machine.count_between(low, high) > STEP_RESULTS:
        high = (low + high) // 2
    found: list[Erasable] = []
    unsearched = Unsearched()
    read_max, size = shard.bytes_read + STEP_BYTES, 0
    for id in machine.ids_between(low, high):
        if size > STEP_BYTES or shard.bytes_read > read_max:
            return ErasableStep(
                found, highest - id, embedded=question.embedded, unsearched=unsearched
            )
        for key, stored in _values(shard, id):
            if (searchable := searchable_result(stored)) is None:
                continue  # its run has `ResultPlace.UNREADABLE`
            value = searchable.data
            size += len(value)
            if not searchable.is_whole:  # its ID, and so its virtual host, is at the end
                unsearched.large_results += 1
                continue
            if not phrase.is_in_serialized(value):
                continue
            is_embedded = question.embedded and not whole.is_in_serialized(value)
            if chord := _chord_copy(question.vhost, key, value):
                found.append(
                    Erasable(shard.number, "", copy=chord[0], key=chord[1], is_embedded=is_embedded)
                )
            elif task_id := _task_id(question.vhost, key, value):
                found.append(Erasable(shard.number, task_id, is_embedded=is_embedded))
    before = highest - high - 1 if high < end else 0
    return ErasableStep(found, before, embedded=question.embedded, unsearched=unsearched)


def _values(shard: Shard, id: int) -> Iterator[tuple[bytes, bytes]]:
    """Yield the key digest and the value of each live result or chord part in a command."""
    command: object = shard.read_value_command(id)
    if isinstance(command, c.ResultPut | c.ResultRecall):
        yield command.key, command.value
    elif isinstance(command, c.ChordPart):
        yield command.group, command.value
    elif isinstance(command, c.ResultsSeal):
        block, reader = shard.machine[ResultMachine].blocks.by_id[id], BlockReader(id, command)
        for slot, key in enumerate(split(command.keys, KEY_BYTES)):
            if not block.is_vacant(slot) and not reader.record(slot).flags & IS_NUMBER:
                yield key, reader.value(slot)


def _chord_copy(vhost: str, key: bytes, value: bytes) -> tuple[ChordCopy, str] | None:
    """Return the kind and key of a value that belongs to a chord in this virtual host."""
    for name in named_keys(value):
        if key_digest(vhost, name) == key:
            if REPAIR + OFFER in name:
                return ChordCopy.OFFER, name
            return ChordCopy.REPAIR, name.removesuffix(BODY)
        # Parts and offers are copied into the repair chord unchanged.
        chord = name.partition(REPAIR + OFFER)[0]
        for copy, group in ((ChordCopy.PART, chord), (ChordCopy.REPAIR, chord + REPAIR)):
            if group_digest(vhost, group) == key:
                return copy, group
    return None


def named_keys(value: bytes) -> Iterator[str]:
    """Yield the keys that a serialized value names in a `KEY_FIELD`. They are unverified."""
    for found in _KEY_FIELD.finditer(value):
        with suppress(ValueError):
            if found["json"]:
                yield json.loads(found["json"]).encode().decode()  # rejects lone surrogates
            else:
                yield (found["yaml"] or string_at(value, found.end())).decode()


def _task_id(vhost: str, key: bytes, value: bytes) -> str:
    """Return the ID of the task that a result belongs to, or "" if it is not a task's result."""
    keys = ((id, prefix + id) for id in _possible_ids(value) for prefix in RESULT_KEYS)
    return next((id for id, name in keys if key_digest(vhost, name) == key), "")


def _possible_ids(value: bytes) -> Iterator[str]:
    """Yield the most likely IDs first. Celery stores the ID after the task's return value."""
    for text in reversed(_JSON_ID.findall(value)):
        with suppress(ValueError):
            yield json.loads(text).encode().decode()  # rejects lone surrogates
    for found in _BINARY_ID.finditer(value):
        yield string_at(value, found.end()).decode(errors="replace")
    yield from (each.decode() for each in reversed(_UUID.findall(value)))
