"""Separates a RabbitMQ export's configuration from what RabbitMQ and running clients created.

An imported copy of a worker's queue would have no consumer, so it would only fill up.
"""

import re
from collections import Counter
from typing import Final

import msgspec

from broker.definitions.file_format import Definitions, ExchangeDefinition, QueueDefinition

_DELAY: Final = re.compile(r"(?:.+_)?celery_delayed_(?:\d{1,2}|delivery)")
"""The queues and exchanges with which Celery delays tasks for quorum queues."""
_DELAY_REASON: Final = "a task with an eta or countdown waits in its own queue"
_EXCLUSIVE_REASON: Final = "the export lacks its queue, so that was exclusive to a connection"

type _Key = tuple[str, str, str]  # kind, virtual host, name


def without_runtime_objects(
    export: Definitions, seen: Definitions
) -> tuple[Definitions, list[str]]:
    """Return an export's configuration, and a line for each other entry, with the reason.

    Args:
        seen: The cluster's definitions, to whose queues the export may add bindings.
    """
    reasons: dict[_Key, str] = {}
    for kind, entries in (("exchange", export.exchanges), ("queue", export.queues)):
        for each in entries:
            if reason := _reason(each):
                reasons[kind, each.vhost, each.name] = reason
    known = {(each.vhost, each.name) for each in (*export.queues, *seen.queues)}
    bindings, exclusive, dependent = [], [], Counter[_Key]()
    for binding in export.bindings:
        vhost, kind, name = binding.vhost, binding.destination_type, binding.destination
        ends = (kind, vhost, name), ("exchange", vhost, binding.source)
        if skipped := [end for end in ends if end in reasons]:
            dependent[skipped[0]] += 1
        elif kind == "queue" and (vhost, name) not in known:
            exclusive.append(f"binding '{binding.name}' in '{vhost}': {_EXCLUSIVE_REASON}")
        else:
            bindings.append(binding)
    lines = [
        f"{key[0]} '{key[2]}' in '{key[1]}'{' and its bindings' if dependent[key] else ''}: {why}"
        for key, why in reasons.items()
    ]
    kept = msgspec.structs.replace(
        export,
        exchanges=[each for each in export.exchanges if not _reason(each)],
        queues=[each for each in export.queues if not _reason(each)],
        bindings=bindings,
    )
    return kept, [*lines, *exclusive]


def _reason(entry: ExchangeDefinition | QueueDefinition) -> str:
    if _DELAY.fullmatch(entry.name):
        return _DELAY_REASON
    if entry.name.startswith("amq."):
        return "RabbitMQ created it"
    if isinstance(entry, QueueDefinition) and entry.auto_delete:
        return "it is auto-delete, so its consumer declares it"
    return ""
