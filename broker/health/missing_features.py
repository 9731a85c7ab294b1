"""The health check for features that workers lack with their version of Celery or their tasks."""

from collections.abc import Iterable
from dataclasses import dataclass, field
from itertools import islice
from typing import Final

import msgspec

from broker.health.rules import NAMES_MAX, WARNING, CheckInput, CheckResults, Scope, rule
from broker.text.formatting import count_text, excerpt
from broker.wire.status import SessionStatus

FEATURES_MAX: Final = 100
"""Maximum number of features per virtual host. Further ones are ignored."""


@dataclass(slots=True)
class MissingFeature:
    names: list[str]  #: the names that the first of `workers` lacks
    workers: list[str] = field(default_factory=list)


def missing_features(sessions: Iterable[SessionStatus]) -> dict[str, dict[str, MissingFeature]]:
    """Group what connected workers report as missing by virtual host and feature."""
    found: dict[str, dict[str, MissingFeature]] = {}
    for session in sessions:
        if not session.connected or "missing" not in session.info:
            continue
        try:
            reported = msgspec.convert(session.info["missing"], dict[str, list[str]])
        except msgspec.ValidationError:
            continue
        for feature, names in reported.items():
            features, name = found.setdefault(session.vhost, {}), excerpt(feature)
            if name in features or len(features) < FEATURES_MAX:
                missing = features.setdefault(name, MissingFeature(names))
                missing.workers.append(str(session.info.get("worker", "?")))
    return found


@rule(
    "operations/runbook.md#a-worker-lacks-a-feature",
    "Read the cause in the worker's log. Change the named task, upgrade RaftMQ, or go back to the "
    "previous Celery.",
    "RaftMQWorkerFeatureMissing",
    "sum by (job, vhost, feature) (raftmq_workers_missing_feature)",
    "> 0",
    "Workers lack a part of Celery or of a task that RaftMQ needs for {{ $labels.feature }}.",
    scope=Scope.VHOST,
)
def _check_missing_features(seen: CheckInput) -> CheckResults:
    for vhost, features in missing_features(seen.reports).items():
        if not seen.includes(vhost, ""):
            continue
        sentences = [_describe(*each, vhost) for each in islice(features.items(), NAMES_MAX)]
        if len(features) > NAMES_MAX:
            sentences.append(f"Other affected features: {len(features) - NAMES_MAX}.")
        yield WARNING, " ".join(sentences), "/sessions", {"vhost": vhost}


def _describe(feature: str, missing: MissingFeature, vhost: str) -> str:
    first, *others = missing.workers
    where = "" if vhost == "/" else f" in virtual host '{excerpt(vhost)}'"
    names = ", ".join(excerpt(name, 120) for name in missing.names[:NAMES_MAX])
    more = f" ({count_text(len(others), 'more worker')} affected)" if others else ""
    return f"Worker {excerpt(first)}{where} lacks {names}, which RaftMQ needs for {feature}{more}."
