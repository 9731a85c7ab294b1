"""Finds the problems of a cluster. Each rule has an alarm for Prometheus and advice for operators.

    NodeStatus, signs of each node (`Signs`), measurements  --findings-->  [Finding, ...]

The web page, `raftmq status` and `raftmq doctor` show the findings. From the same rules `make docs`
writes the alarms of Prometheus (deploy/alerts.yml), the dashboard of Grafana, and the table in
docs/monitoring.md. An alarm can take into account how long a problem lasts; a finding only has the
present state. Only Prometheus notices that no node answers.

Do not change the names and the expressions of alarms, because users have them in their settings.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from broker.findings import availability, cluster, nodes, queues, tasks, usage
from broker.findings.rules import (
    CRITICAL,
    REGISTERED,
    Alarm,
    Evidence,
    Finding,
    Measured,
    Pair,
    Severity,
)
from broker.findings.usage import used_of_limits
from broker.wire.status import NodeStatus, Signs

__all__ = [
    "ALARMS",
    "Alarm",
    "Finding",
    "Measured",
    "Pair",
    "Severity",
    "findings",
    "used_of_limits",
]

ALARMS: Final = [
    alarm
    for subject in (availability, tasks, nodes, queues, usage, cluster)
    for alarm in REGISTERED
    if alarm.look.__module__ == subject.__name__
]
"""All rules, in the order in which the documents list them."""


def findings(
    status: NodeStatus, signs: Mapping[str, Signs] | None = None, measured: Measured | None = None
) -> list[Finding]:
    """Return the problems of a cluster, the worst first; [] if there are none.

    signs: the signs that each node reports about itself. None: only those in `status`.
    """
    known = {status.node: status.signs} if signs is None else signs
    seen = Evidence(status, known, measured or Measured())
    found = [
        Finding(
            severity=severity,
            text=text,
            link=link,
            help=alarm.help,
            name=alarm.name,
            advice=alarm.advice,
            about=about[0] if about else {},
        )
        for alarm in ALARMS
        for severity, text, link, *about in alarm.look(seen)
    ]
    return sorted(found, key=lambda each: each.severity is not CRITICAL)
