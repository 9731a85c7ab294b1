"""Summarizes the nodes' warnings for users who are limited to some virtual hosts.

A summary has none of the original text, which can contain addresses, paths and other users' queues.
"""

from collections.abc import Mapping
from typing import Final

from msgspec.structs import replace

from broker.health import (
    ALERTS,
    availability,
    cluster,
    nodes,
    rebuilds,
    report_mutes,
    run_health_checks,
)
from broker.health.mutes import MuteReport, mute_name
from broker.health.rules import CRITICAL, WARNING, Finding, Scope
from broker.wire.status import NodeStatus, Signs

_MODULES: Final = {each.__name__ for each in (availability, cluster, nodes, rebuilds)}
_NODE_CHECKS: Final = frozenset(
    mute_name(rule)
    for rule in ALERTS
    if rule.scope is Scope.NODE or rule.check.__module__ in _MODULES
)
_PEER_AWAY: Final = "RaftMQPeerAway"
_ADVICE: Final = "An administrator can see the details with `raftmq status`."


def add_node_summaries(
    findings: list[Finding], mutes: list[MuteReport], status: NodeStatus, signs: Mapping[str, Signs]
) -> tuple[list[Finding], list[MuteReport]]:
    """Add to a user's warnings, and to each mute, one warning for those of the nodes that it lacks.

    `status` and `signs` are those of the whole cluster.
    """
    status = replace(status, queues=[], sessions=[], tasks={}, paused_tasks=[])
    muted = {each.key: each.findings for each in report_mutes(status, signs)}
    return _with_summary(findings, run_health_checks(status, signs), status), [
        replace(each, findings=_with_summary(each.findings, muted[each.key], status))
        for each in mutes
    ]


def absent_nodes_warning(absent: int, total: int | None = None) -> Finding:
    """Return the warning that some nodes do not respond."""
    count = f"{absent} of {total} nodes" if total else f"{absent} of its nodes"
    rule = next(each for each in ALERTS if each.name == _PEER_AWAY)
    return Finding(
        severity=WARNING,
        text=f"The cluster is degraded: {count} {'is' if absent == 1 else 'are'} not responding.",
        link="/overview",
        help=rule.help,
        name=rule.name,
        advice=_ADVICE,
        check=rule.name,
    )


def _with_summary(shown: list[Finding], every: list[Finding], status: NodeStatus) -> list[Finding]:
    unseen = _NODE_CHECKS - {each.check for each in shown}
    if not (hidden := [each for each in every if each.check in unseen]):
        return shown
    worst = min(hidden, key=lambda each: each.severity is not CRITICAL)
    if any(each.check == _PEER_AWAY for each in hidden):
        absent = {*status.missing_nodes, *(p.node for p in status.peers if not p.connected)}
        summary = absent_nodes_warning(len(absent), len(status.peers) + 1)
        summary = replace(summary, severity=worst.severity)
    else:
        text = f"The cluster's nodes need attention: the health check {worst.check} has failed."
        summary = replace(worst, text=text, link="/overview", advice=_ADVICE, about={}, targets=[])
    return sorted([summary, *shown], key=lambda each: each.severity is not CRITICAL)
