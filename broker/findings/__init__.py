"""Cluster health checks, each with advice for operators and usually a Prometheus alert.

`run_health_checks` examines the cluster status and each node's health indicators (`Signs`), and
returns a `Finding` for each problem. The dashboard, `raftmq status` and `raftmq doctor` display the
results.

`make docs` generates the Prometheus alerts (deploy/alerts.yml), the Grafana dashboard and the
manual's alert table from the same rules. An alert can require a problem to persist, whereas a
health check sees only the current state. Only Prometheus can detect that no node responds at all.

Do not change alert names or expressions, because users' configurations depend on them.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from broker.findings import (
    availability,
    cluster,
    hung_tasks,
    nodes,
    queues,
    rebuilds,
    schedules,
    set_aside,
    tasks,
    usage,
    webhooks,
)
from broker.findings.rules import (
    CRITICAL,
    REGISTERED,
    AlertRule,
    CheckInput,
    DoctorMeasurements,
    Finding,
    NodePair,
    Severity,
)
from broker.findings.usage import limit_usage
from broker.wire.status import NodeStatus, Signs

__all__ = [
    "ALERTS",
    "AlertRule",
    "DoctorMeasurements",
    "Finding",
    "NodePair",
    "Severity",
    "limit_usage",
    "run_health_checks",
]

ALERTS: Final = [
    alert
    for subject in (
        rebuilds,
        availability,
        tasks,
        hung_tasks,
        set_aside,
        schedules,
        nodes,
        queues,
        usage,
        cluster,
        webhooks,
    )
    for alert in REGISTERED
    if alert.check.__module__ == subject.__name__
]
"""All health checks and their alerts, in the order in which the documentation lists them."""


def run_health_checks(
    status: NodeStatus,
    signs: Mapping[str, Signs] | None = None,
    measured: DoctorMeasurements | None = None,
) -> list[Finding]:
    """Run all health checks and return the problems found, most severe first.

    Args:
        status: The cluster status, as reported by one node.
        signs: Health indicators by node name. Defaults to those in `status`.
        measured: Additional measurements from `raftmq doctor`.
    """
    known = {status.node: status.signs} if signs is None else signs
    seen = CheckInput(status, known, measured or DoctorMeasurements())
    found = [
        Finding(
            severity=severity,
            text=text,
            link=link,
            help=alert.help,
            name=alert.name,
            advice=alert.advice,
            about=about[0] if about else {},
        )
        for alert in ALERTS
        for severity, text, link, *about in alert.check(seen)
    ]
    return sorted(found, key=lambda each: each.severity is not CRITICAL)
