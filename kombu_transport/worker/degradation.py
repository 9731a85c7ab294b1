"""Logs and reports the features that a worker has turned off, for all tasks or for some."""

import logging
from typing import Any, Final

import celery

from kombu_transport.internals import OUTCOME_CLAIMS, Feature
from kombu_transport.patching import unavailable_features
from kombu_transport.runtime import shared_memory
from kombu_transport.turned_off import turned_off

logger = logging.getLogger(__name__)

_TRACER: Final = OUTCOME_CLAIMS.unchecked[0]


def check_features(consumer: Any) -> dict[str, list[str]]:
    """Return the missing targets by feature name. The first call for a worker logs them.

    Call it once the worker has connected, because it has then imported the modules that it uses.
    """
    if not hasattr(consumer, "raftmq_missing"):
        found = unavailable_features(app=consumer.app, consumer=consumer)
        consumer.raftmq_missing = {feature.name: names for feature, names in found.items()}
        for feature, names in found.items():
            _log(feature, ", ".join(names))
    missing = {**turned_off(), **consumer.raftmq_missing}
    if shared_memory.current is not None and shared_memory.current.unguarded_flag[0]:
        return {OUTCOME_CLAIMS.name: [_TRACER], **missing}
    return missing


def note_unguarded_tracer() -> None:
    """Record that outcomes cannot be claimed. Callable from any of the worker's processes."""
    memory = shared_memory.current
    if memory is not None and not memory.unguarded_flag[0]:
        memory.unguarded_flag[0] = 1
        _log(OUTCOME_CLAIMS, f"{_TRACER} (the tracer was replaced)")


def _log(feature: Feature, names: str) -> None:
    text = "With Celery %s, this worker lacks %s, which RaftMQ needs for %s. %s"
    logger.warning(text, celery.__version__, names, feature.name, feature.loss)
