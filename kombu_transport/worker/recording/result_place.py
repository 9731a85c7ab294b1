"""Determines whether an erasure can search and delete the result of a run."""

from typing import Any

from celery.backends.base import DisabledBackend
from celery.backends.rpc import RPCBackend
from kombu.compression import get_encoder
from kombu.utils.encoding import bytes_to_str

from broker.text.encoded_bodies import DECOMPRESSORS, READABLE_TYPES
from broker.wire.task_ends import RESULT_KEY, EndState, ResultPlace


def result_place(request: Any, state: EndState) -> ResultPlace:
    """Return where a run's result is. That of a retry is replaced by the next run's."""
    is_stored = not request.ignore_result if state is EndState.SUCCESS else request.store_errors
    if state is EndState.RETRY or not is_stored:
        return ResultPlace.SEARCHABLE
    backend = request.task.backend
    if isinstance(backend, DisabledBackend | RPCBackend):  # the latter's results are messages
        return ResultPlace.SEARCHABLE
    is_raftmq = getattr(backend, "counts_parts_once", False)
    if not is_raftmq or bytes_to_str(backend.task_keyprefix) != RESULT_KEY:
        return ResultPlace.ELSEWHERE
    if backend.content_type not in READABLE_TYPES:
        return ResultPlace.UNREADABLE
    if backend.compression and get_encoder(backend.compression)[1] not in DECOMPRESSORS:
        return ResultPlace.UNREADABLE
    return ResultPlace.SEARCHABLE
