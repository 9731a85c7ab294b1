"""The features that this process has turned off for a task or a pool that they cannot handle.

An application that runs on Redis must run here, so an addition that fails does without its feature
instead of raising into the application. A worker reports these features as a health warning.
"""

import logging
from typing import Final

from kombu_transport.internals import Feature

logger = logging.getLogger(__name__)

REPORTED_MAX: Final = 5
"""Maximum number of causes per feature in a worker's report."""
LOGGED_MAX: Final = 1000
"""Maximum number of causes per feature that are logged. Task names can be generated."""

_causes: Final[dict[str, dict[str, None]]] = {}


def turn_off(feature: Feature, lacking: str, reason: object = "") -> None:
    """Record that the caller does without a feature, and log each cause once.

    `lacking` completes the sentence "This process lacks ...".
    """
    causes = _causes.setdefault(feature.name, {})
    if lacking not in causes and len(causes) < LOGGED_MAX:
        causes[lacking] = None
        text = "This process lacks %s%s, which RaftMQ needs for %s. %s"
        logger.warning(text, lacking, f" ({reason})" if reason else "", feature.name, feature.loss)


def turned_off() -> dict[str, list[str]]:
    """Return the first causes by feature name. Callable from any thread."""
    return {name: list(causes)[:REPORTED_MAX] for name, causes in list(_causes.items())}
