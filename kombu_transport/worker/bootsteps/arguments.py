"""Applies the arguments of a worker's queues and exchanges when the worker starts.

Producers, reconnecting workers and `add_consumer` change nothing, because during a deploy they may
run either the old or the new code. A queue's consumers decide about it. Only if it has none, like a
delay queue, does any worker that has it in `task_queues`.
"""

import logging
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final, NamedTuple

from amqp.exceptions import NotFound, PreconditionFailed, ResourceLocked
from kombu import Exchange, Queue

from broker.wire.arguments import BOUNDS, EXCHANGE_TYPE, AppliedArguments
from kombu_transport.declaring import CONCURRENCY, QUEUES_MIN, arguments_of

logger = logging.getLogger(__name__)

APPLICATION_CHARS_MAX: Final = 60
"""Length at which an application's name is cut, so that it is within `name_bytes_max`."""


class _Declared(NamedTuple):
    """A queue or exchange, as the worker's code declares it."""

    name: str
    arguments: dict[str, Any]
    is_exchange: bool
    auto_delete: bool
    is_consumed: bool = True

    def __str__(self) -> str:
        return f"{'Exchange' if self.is_exchange else 'Queue'} {self.name!r}"


def apply_arguments(consumer: Any) -> None:
    """Apply the arguments of a worker's queues, and of the exchanges of those it consumes."""
    if consumer.task_consumer is None:  # the application has removed Celery's bootstep
        return
    app, channel = consumer.app, consumer.task_consumer.channel
    application = str(app.main or "celery")[:APPLICATION_CHARS_MAX]

    def apply(each: _Declared) -> None:
        try:
            if not each.is_consumed and channel.queue_declare(each.name, True).consumer_count:
                return
            applied = channel.apply_arguments(
                each.name, application, each.arguments, is_exchange=each.is_exchange
            )
        except NotFound, ResourceLocked:
            pass  # the next declaration creates it, or it is exclusive to another client
        except PreconditionFailed:
            pass  # the cluster's upgrade is unfinished, and declarations have logged any difference
        else:
            _log(each, applied)

    queues = [queue for queue in consumer.task_consumer.queues if not queue.no_declare]
    consumed = {queue.name: queue for queue in queues}
    declared = [
        *(
            _Declared(name, arguments_of(queue), False, bool(queue.auto_delete), name in consumed)
            for name, queue in {**app.amqp.queues, **consumed}.items()
            if not (queue.exclusive or queue.no_declare)
        ),
        *_exchanges(queues, app.amqp.queues.values()),
    ]
    if len(declared) < QUEUES_MIN:
        for each in declared:
            apply(each)
    else:
        with ThreadPoolExecutor(CONCURRENCY, "declare") as pool:
            list(pool.map(apply, declared))


def _exchanges(queues: list[Queue], known: Iterable[Queue]) -> Iterable[_Declared]:
    """Return the exchanges of `queues`, with all that the `known` queues declare about them.

    Otherwise, two workers of one application could keep undoing each other's changes.
    """
    found = {
        each.name: _Declared(each.name, {}, True, bool(each.auto_delete))
        for each in _exchanges_of(queues)
    }
    for exchange in _exchanges_of((*queues, *known)):
        if (declared := found.get(exchange.name)) is not None:
            given = exchange.arguments or {}
            declared.arguments.update({key: given[key] for key in given if key != EXCHANGE_TYPE})
            if exchange.type != Exchange.type:
                declared.arguments[EXCHANGE_TYPE] = exchange.type
    return found.values()


def _exchanges_of(queues: Iterable[Queue]) -> Iterator[Exchange]:
    """Yield the exchanges that Kombu creates when it declares `queues`."""
    for queue in queues:
        for each in (queue.exchange, *(binding.exchange for binding in queue.bindings)):
            is_declared = each is not None and each.name and not (each.no_declare or each.passive)
            if is_declared and not each.name.startswith("amq."):
                yield each


def _log(declared: _Declared, applied: AppliedArguments) -> None:
    before, after = applied.before, applied.after
    unset = {EXCHANGE_TYPE: Exchange.type}
    changed = [name for name in before | after if before.get(name) != after.get(name)]
    if changed:
        changes = ", ".join(
            f"{name} from {before.get(name, unset.get(name))!r} "
            f"to {after.get(name, unset.get(name))!r}"
            for name in changed
        )
        may_wait = any(name in BOUNDS and name in after for name in changed)
        note = (
            " If a limit is now stricter, it takes effect once it would drop no message."
            if may_wait
            else ""
        )
        logger.warning("%s: changed %s.%s", declared, changes, note)
    if not declared.is_consumed:
        return
    if applied.unowned:
        logger.warning(
            "%s keeps %s, which neither this worker nor an earlier one has set. To remove an "
            "argument, start a worker that names it, and then one that does not.",
            declared,
            ", ".join(f"{name}={after[name]!r}" for name in applied.unowned),
        )
    if applied.auto_delete != declared.auto_delete:
        logger.warning(
            "%s keeps auto_delete=%s until it is deleted.", declared, applied.auto_delete
        )
