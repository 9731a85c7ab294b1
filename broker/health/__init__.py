"""Cluster health checks, each with advice for operators and usually a Prometheus alert.

`run_health_checks` examines the cluster status and each node's health indicators (`Signs`), and
returns a `Finding` for each problem. The dashboard, `raftmq status` and `raftmq doctor` display the
results. Start with `rules.py`. The checks are in a module per subject, such as `queues.py`.

`make docs` generates the Prometheus alerts (deploy/alerts.yml), the Grafana dashboard and the
manual's alert table from the same rules. An alert can require a problem to persist, whereas a
health check sees only the current state. Only Prometheus can detect that no node responds at all.

Do not change alert names or expressions, because users' configurations depend on them.
"""

from collections.abc import Iterator, Mapping
from typing import Final

from msgspec.structs import replace

from broker.health import (
    availability,
    backups,
    chords,
    cluster,
    hung_tasks,
    limits,
    missing_features,
    nodes,
    queues,
    rebuilds,
    schedules,
    set_aside,
    tasks,
    usage,
    webhooks,
)
from broker.health.limits import limit_usage
from broker.health.mutes import MuteReport, find_targets, mute_name, select_input
from broker.health.rules import (
    CRITICAL,
    REGISTERED,
    AlertRule,
    CheckInput,
    DoctorMeasurements,
    Finding,
    NodePair,
    Severity,
)
from broker.health.sections import help_for
from broker.wire.base import convert_struct
from broker.wire.mutes import Mute
from broker.wire.status import NodeStatus, Signs

__all__ = [
    "ALERTS",
    "AlertRule",
    "DoctorMeasurements",
    "Finding",
    "MuteReport",
    "NodePair",
    "Severity",
    "limit_usage",
    "report_mutes",
    "run_health_checks",
]

ALERTS: Final = [
    alert
    for subject in (
        rebuilds,
        availability,
        tasks,
        hung_tasks,
        chords,
        missing_features,
        set_aside,
        schedules,
        nodes,
        queues,
        usage,
        limits,
        cluster,
        backups,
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
    """Run all health checks and return the problems that are not muted, most severe first.

    Args:
        status: The cluster status, as reported by one node.
        signs: Health indicators by node name. Defaults to those in `status`.
        measured: Additional measurements from `raftmq doctor`.
    """
    seen = _check_input(status, signs, measured)
    found = [
        finding
        for alert in ALERTS
        for finding in _run_check(alert, select_input(alert, seen, status.mutes, muted=False))
    ]
    return sorted(found, key=lambda each: each.severity is not CRITICAL)


def report_mutes(
    status: NodeStatus,
    signs: Mapping[str, Signs] | None = None,
    measured: DoctorMeasurements | None = None,
) -> list[MuteReport]:
    """Return each mute with the warnings that it removes from `run_health_checks`."""
    seen = _check_input(status, signs, measured)
    found: dict[Mute, list[Finding]] = {mute: [] for mute in status.mutes}
    for alert in ALERTS:
        # Narrowing the input first avoids a pass over all queues for each mute.
        if muted := select_input(alert, seen, status.mutes, muted=True):
            for mute, findings in found.items():
                findings += _run_check(alert, select_input(alert, muted, [mute], muted=True))
    return [convert_struct(MuteReport, mute, findings=each) for mute, each in found.items()]


def _check_input(
    status: NodeStatus, signs: Mapping[str, Signs] | None, measured: DoctorMeasurements | None
) -> CheckInput:
    known = {status.node: status.signs} if signs is None else signs
    if measured and measured.nodes:
        status = _with_reports_of(measured.nodes, status)
    return CheckInput(status, known, measured or DoctorMeasurements())


def _with_reports_of(nodes: Mapping[str, NodeStatus], status: NodeStatus) -> NodeStatus:
    """Complete a node's own status, which covers only its replicas and its clients' connections."""
    queues = {(each.vhost, each.name): each for each in status.queues}
    sessions = {each.id: each for each in status.sessions}
    for other in (each for each in nodes.values() if each.node != status.node):
        led = {each.shard for each in other.shards if each.leader == other.node}
        for queue in other.queues:
            if queue.shard in led or (queue.exclusive and queue.ready):
                queues[queue.vhost, queue.name] = queue
        sessions |= {each.id: each for each in other.sessions if each.node == other.node}
    return replace(status, queues=[*queues.values()], sessions=[*sessions.values()])


def _run_check(alert: AlertRule, seen: CheckInput | None) -> Iterator[Finding]:
    if seen is None:
        return
    for severity, text, link, *more in alert.check(seen):
        about = more[0] if more else {}
        yield Finding(
            severity=severity,
            text=text,
            link=link,
            help=help_for(alert, text),
            name=alert.name,
            advice=alert.advice,
            about=about,
            check=mute_name(alert),
            targets=find_targets(alert, seen, about, text),
        )
