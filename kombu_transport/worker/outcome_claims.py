"""Decides whether a run succeeded, failed or was lost, with one compare-and-set in the cluster.

A worker that is cut off for longer than its grace period can finish a task that another worker is
finalizing as lost. Each claims the run's outcome before it sends any successor or errback, and the
first claim wins. A claim of success contains the return value, so that the finalizer can send the
successors if the worker cannot. A retry or a replacement is claimed in the same way.

So is a failure, with its exception. If the process dies after a claim, a late-acknowledged task is
redelivered, and its second run could end differently. The worker completes the first one instead.
If it was only cut off, both runs continue, and the one that claims second stops there.

Claims are final values in the broker's result store, whichever result backend the application uses.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from hashlib import blake2b
from typing import Any, Final
from uuid import NAMESPACE_OID, uuid5

import msgspec
from celery.exceptions import Ignore
from kombu import serialization
from kombu.exceptions import EncodeError
from kombu.utils.encoding import str_to_bytes

from broker.client import Client
from broker.errors import Refused
from broker.wire.deduplication import id_digest
from broker.wire.results import PutResult
from broker.wire.task_ends import EndState
from kombu_transport.message import FENCING_TOKEN, QUEUE_PROPERTY, RUN_PROPERTY, Message
from kombu_transport.publishing.task_call import STEP_NAMER
from kombu_transport.worker.workflows import has_errbacks

logger = logging.getLogger(__name__)

KEY_PREFIX: Final = "raftmq-outcome-"

STEP_WINDOW_S: Final = 600
"""Time for which a queue recognizes a successor, in case the finalizer sends it again."""

KEEP_S: Final = 7 * 86_400
"""Time for which a claim is kept. That of a lost run outlasts its message's settlement."""

RELEASED_MS: Final = 86_400_000
"""Time for which a redelivered message leaves a released claim. Voluntary requeues leave one too,
so these must not outnumber the results, which Celery keeps for a day.
"""


class Claim(msgspec.Struct, frozen=True, array_like=True):
    """A claim on the outcome of a run."""

    is_success: bool
    token: int  #: the fencing token of the claimant's delivery
    value: tuple[bytes, str, str] | None = None  #: (data, content type, encoding), if it was kept
    #: `RETRY` or `IGNORED` if `value` is the signature of a retry or replacement, and `FAILURE` if
    #: it is an exception. `IGNORED` without `is_success` marks a released claim.
    outcome: EndState = EndState.SUCCESS
    cleared: tuple[str, ...] = ()  #: the successors that are absent, or that the task has removed

    @property
    def is_lost(self) -> bool:
        """Whether the run was given up without an outcome, so that a later delivery may run."""
        return not self.is_success and self.outcome is not EndState.FAILURE

    @property
    def needs_run(self) -> bool:
        """Whether only another run can provide a value that the claim could not hold."""
        return self.is_success and self.value is None

    @property
    def has_outcome(self) -> bool:
        """Whether the claimant's run has ended, even if the claim has been released since."""
        return not self.is_lost or self.outcome is EndState.IGNORED


class AlreadyDecided(Ignore):
    """Reports to the worker's main process that an earlier delivery has claimed the outcome."""


def is_contestable(task: Any, context: Any) -> bool:
    """Return whether a run has both successors and errbacks."""
    if not (context.chain or context.callbacks or context.chord):
        return False
    if RUN_PROPERTY not in (context.properties or ()) or context.get(FENCING_TOKEN) is None:
        return False
    try:
        return has_errbacks(task.backend, context)
    except (AttributeError, LookupError, TypeError, RecursionError):  # invalid signatures
        return False


def claim_key(context: Any) -> str:
    run = context.properties[QUEUE_PROPERTY], context.properties[RUN_PROPERTY][1], context.id
    return KEY_PREFIX + blake2b(ascii(run).encode(), digest_size=16).hexdigest()


def lost_claim(context: Any) -> Claim:
    return Claim(False, context.get(FENCING_TOKEN))


def failure_claim(task: Any, context: Any, error: BaseException) -> Claim:
    value = None
    with suppress(Exception):  # the application's exception must not keep it from failing
        value = _encode(task.backend.prepare_exception(error), task.app.conf.result_serializer)
    return Claim(False, context.get(FENCING_TOKEN), value, EndState.FAILURE)


def success_claim(task: Any, context: Any, value: Any, outcome: EndState) -> Claim:
    token = context.get(FENCING_TOKEN)
    cleared = tuple(name for name in ("chain", "callbacks") if not context.get(name))
    for serializer in (task.serializer, task.app.conf.result_serializer):
        with suppress(EncodeError):
            return Claim(True, token, _encode(value, serializer), outcome, cleared)
    return Claim(True, token, None, outcome)


def _encode(value: Any, serializer: str) -> tuple[bytes, str, str]:
    kind, encoding, data = serialization.dumps(value, serializer)
    return str_to_bytes(data), kind, encoding


def claimed_value(app: Any, value: tuple[bytes, str, str]) -> Any:
    """Decode the return value in a claim. Raises a Kombu error if it is not accepted."""
    names = {*app.conf.accept_content, *(app.conf.result_accept_content or ())}
    return serialization.loads(*value, accept=serialization.prepare_accept_content(names))


def decide(client: Client, context: Any, claim: Claim | None) -> Claim | None:
    """Make a claim, or with None only read, and return the claim that has won. Idempotent."""
    key = first = claim_key(context)
    while True:
        if claim is not None and _store(client, key, claim):
            return claim
        if (stored := client.results.get(key)) is None:
            return claim
        winner = msgspec.msgpack.decode(stored, type=Claim)
        if not winner.is_lost or winner.token >= context.get(FENCING_TOKEN):
            return winner
        # An earlier delivery was lost, and the same message has been requeued or redriven since.
        key = f"{first}-{winner.token}"


def _store(client: Client, key: str, claim: Claim) -> bool:
    try:
        return client.results.put(key, msgspec.msgpack.encode(claim), ttl=KEEP_S, final=True)
    except Refused as error:  # the value is too large, or the store is full
        if claim.value is not None:
            return _store(client, key, msgspec.structs.replace(claim, value=None))
        # Waiting for space would stop the workers that free it.
        logger.warning("Cannot claim the outcome of a run; continuing without: %s", error)
        return False


def release(message: Message, context: Any, *, has_outcome: bool) -> None:
    """Have a claim removed once its message is settled, so that a redriven one can run.

    The run of an earlier delivery may not have ended yet. If this one has an outcome, a claim
    without a value is left to stop that run. Later deliveries skip it like that of a lost run.
    """
    key, envelope = claim_key(context), message.delivery.message
    if envelope.count <= 1 or not has_outcome:
        message._delete_when_settled(key)
        return
    rest = msgspec.msgpack.encode(Claim(False, envelope.token, outcome=EndState.IGNORED))
    message._delete_when_settled(
        key, lambda seq: PutResult(seq, key, rest, RELEASED_MS, final=True, unless_final=False)
    )


def deduplicate_successors(context: Any, window_s: int) -> None:
    """Give each task that the run sends from now on an ID that is the same on every worker.

    The ID depends on the task ID. A linked workflow that has none yet is thus sent again whole,
    because a chord cannot be completed under another group ID.
    """
    key = claim_key(context)
    for number, callback in enumerate(context.callbacks or ()):
        if not callback.get("subtask_type"):
            task_id = str(uuid5(NAMESPACE_OID, f"{key}/{number}"))
            callback["options"] = {"task_id": task_id, **(callback.get("options") or {})}
    _name_steps(context, key, window_s)


def deduplicate_errbacks(context: Any, failure: Claim, window_s: int) -> None:
    """Do the same for the errbacks that a failed run sends as tasks."""
    key = f"{claim_key(context)}/{failure.token}"  # a redriven message can fail again

    def with_id(number: int, errback: Any) -> Any:
        if not isinstance(errback, dict) or errback.get("subtask_type"):
            return errback
        task_id = str(uuid5(NAMESPACE_OID, f"{key}/errback/{number}"))
        return {**errback, "options": {"task_id": task_id, **(errback.get("options") or {})}}

    if isinstance(context.errbacks, list | tuple):  # with pickle, later steps share these objects
        context.errbacks = [with_id(*each) for each in enumerate(context.errbacks)]
    _name_steps(context, key, window_s)


@contextmanager
def deduplicating(context: Any, key: str, window_s: int) -> Iterator[None]:
    """Have queues drop each task of this block that a block with the same key has already sent."""
    earlier = getattr(context, STEP_NAMER, None)
    _name_steps(context, key, window_s)
    try:
        yield
    finally:
        setattr(context, STEP_NAMER, earlier)


def _name_steps(context: Any, key: str, window_s: int) -> None:
    counts = Counter[str]()

    def name_step(task: str) -> tuple[int, int]:
        counts[task] += 1
        digest = id_digest(ascii((key, task, counts[task])))
        return int.from_bytes(digest, "little") >> 1, window_s * 1000

    setattr(context, STEP_NAMER, name_step)
