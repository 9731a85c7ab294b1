"""What `broker.findings` says to other programs: Prometheus, Grafana, and readers of the manual.

ALARMS --rules-->      deploy/alerts.yml
       --dashboard-->  deploy/monitoring/dashboard.json
       --table-->      docs/monitoring.md, between two comments
"""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any, Final, NamedTuple

from broker.findings import ALARMS, Alarm

ROOT = Path(__file__).resolve().parents[2]
MONITORING = ROOT / "docs" / "monitoring.md"
BEGIN, END = "<!-- alarms, made by `make docs` -->\n", "<!-- end of alarms -->\n"
_HEAD = """\
# Rules for Prometheus, to be named under `rule_files`. `runbook` names the page that
# says what to do.
# The thresholds for queues are examples: set them to what your tasks may wait.
# Made by `make docs` from broker/findings/: change them there, or in a copy of this file.

groups:
  - name: raftmq
    rules:
"""
_NAMED: Final = {alarm.name: alarm for alarm in ALARMS if alarm.name}


def expression(alarm: Alarm) -> str:
    """When it is an alarm."""
    return f"{alarm.figure} {alarm.limit}".rstrip()


def rules() -> str:
    """`deploy/alerts.yml`."""
    return _HEAD + "\n".join(map(_rule, _NAMED.values()))


def _rule(alarm: Alarm) -> str:
    lines = [
        f"      - alert: {alarm.name}",
        f"        expr: {_plain(expression(alarm))}",
        *([f"        for: {alarm.lasts}"] if alarm.lasts else []),
        f"        labels: {{severity: {alarm.severity}}}",
        "        annotations:",
        f"          summary: {_plain(alarm.summary)}",
        f"          advice: {_plain(alarm.advice)}",
        f"          runbook: docs/{alarm.help}",
    ]
    return "\n".join(lines) + "\n"


def _plain(text: str) -> str:
    """A text in YAML, in quotes only where it needs them."""
    return json.dumps(text) if text[0] in "{[\"'&*!|>%@`" or ": " in text else text


def table() -> str:
    """The page `docs/monitoring.md` with its list of alarms."""
    rows = [
        f"| `{alarm.name}` | {_without_labels(alarm.summary)} | {alarm.advice} "
        f"[More]({alarm.help.removeprefix('monitoring.md')}) |\n"
        for alarm in _NAMED.values()
    ]
    before, _, rest = MONITORING.read_text().partition(BEGIN)
    after = rest.partition(END)[2]
    head = "| alarm | meaning | what to do |\n|---|---|---|\n"
    return "".join([before, BEGIN, head, *rows, END, after])


def _without_labels(text: str) -> str:
    """Prometheus puts the names of nodes and queues in; here it is any of them."""
    for label, word in (("instance", "a node"), ("peer", "another"), ("job", "the cluster")):
        text = text.replace(f"{{{{ $labels.{label} }}}}", word)
    text = re.sub(r": \{\{ \$labels\.(task|worker) \}\}", "", text)
    text = re.sub(r"(the )?(queue|shard|limit) \{\{.*?\}\}", r"a \2", text)
    return text[0].upper() + text[1:]


# --- the dashboard ------------------------------------------------------------------------


class Panel(NamedTuple):
    """A figure or a chart."""

    title: str
    expr: str  #: a name of an alarm stands for its figure
    unit: str = "short"
    legend: str = ""
    description: str = ""
    alarm: str = ""  #: whose limit is shown


def _rate(series: str) -> str:
    """A shard's counts move with its leader, so two nodes may have a part of the same."""
    return f"max by (vhost, task, shard, state) (rate({series}[5m]))"


_RUNS: Final = _rate("raftmq_task_runs_total")
_FAILED: Final = _rate('raftmq_task_runs_total{state=~"failure|rejected|lost"}')
_SECONDS: Final = _rate("raftmq_task_run_seconds_total")

PANELS: Final = (
    Panel("Nodes that serve clients", "sum(RaftMQNodeNotReady)"),
    Panel("Shards without a leader", "count(RaftMQShardWithoutLeader == 0) or vector(0)"),
    Panel("Dead messages", "sum(RaftMQMessagesParked) or vector(0)", alarm="RaftMQMessagesParked"),
    Panel("Free disk, lowest", "min(RaftMQDiskFills)", unit="percentunit", alarm="RaftMQDiskFills"),
    Panel(
        "Runs of tasks per second, by how they ended",
        f"sum by (state) ({_RUNS})",
        unit="ops",
        legend="{{state}}",
    ),
    Panel(
        "Failed runs per second, the ten tasks with most",
        f"topk(10, sum by (vhost, task) ({_FAILED}) > 0)",
        unit="ops",
        legend="{{vhost}} {{task}}",
    ),
    Panel(
        "Share of the runs that fail, of failing tasks",
        "RaftMQTasksFail > 0",
        unit="percentunit",
        legend="{{vhost}} {{task}}",
        description="`raftmq task failures` says why.",
    ),
    Panel(
        "Mean run time, the ten slowest tasks",
        f"topk(10, sum by (vhost, task) ({_SECONDS}) / (sum by (vhost, task) ({_RUNS}) > 0))",
        unit="s",
        legend="{{vhost}} {{task}}",
    ),
    Panel(
        "Slower than usual, by this factor",
        "RaftMQTasksSlower > 0",
        legend="{{vhost}} {{task}}",
    ),
    Panel(
        "Workers that died in the last hour",
        "RaftMQWorkerDied",
        legend="{{vhost}} {{worker}}",
        description="`raftmq worker gone` says with which tasks.",
    ),
    Panel(
        "Messages per second",
        "sum by (what) (raftmq_queue_messages_per_second)",
        unit="ops",
        legend="{{what}}",
        description="Of all queues, by the nodes that lead them.",
    ),
    Panel(
        "Ready messages, the ten longest queues",
        'topk(10, max by (vhost, queue) (raftmq_queue_messages{state="ready"}))',
        legend="{{vhost}} {{queue}}",
    ),
    Panel(
        "Age of the oldest ready message",
        "topk(10, RaftMQQueueWaits)",
        unit="s",
        legend="{{vhost}} {{queue}}",
        alarm="RaftMQQueueWaits",
    ),
    Panel(
        "Consumers, the ten queues with fewest",
        "bottomk(10, max by (vhost, queue) (raftmq_queue_consumers))",
        legend="{{vhost}} {{queue}}",
    ),
    Panel(
        "Time of a write with its sync",
        "RaftMQDiskSlow",
        unit="s",
        legend="{{instance}}",
        description="Each confirmed publish waits for it on two nodes.",
        alarm="RaftMQDiskSlow",
    ),
    Panel(
        "Shards led by each node",
        "sum by (instance) (raftmq_raft_is_leader)",
        legend="{{instance}}",
    ),
    Panel("Sessions", "sum by (state) (raftmq_sessions)", legend="{{state}}"),
    Panel(
        "Elections that nobody wanted, per minute",
        "60 * (rate(raftmq_elections_total[5m]) - rate(raftmq_handovers_total[5m]))",
        legend="{{instance}}",
    ),
    Panel(
        "Alarms",
        'ALERTS{alertstate="firing", alertname=~"RaftMQ.+"}',
        legend="{{alertname}} {{instance}} {{queue}}",
        description="What to do is in docs/monitoring.md.",
    ),
    Panel(
        "Files and connections that are open",
        "RaftMQFilesRunOut",
        unit="percentunit",
        legend="{{instance}}",
        description="Of those that a node may have open.",
        alarm="RaftMQFilesRunOut",
    ),
)
_FIGURES = 4
"""So many of them are a number each, in the first row. The others are charts, two in a row."""
_SOURCE = {"type": "prometheus", "uid": "${source}"}


def dashboard() -> str:
    """`deploy/monitoring/dashboard.json`."""
    jobs = {
        "name": "job",
        "type": "query",
        "datasource": _SOURCE,
        "query": "label_values(raftmq_ready, job)",
        "includeAll": True,
        "current": {"text": "All", "value": "$__all"},
    }
    source = {
        "name": "source",
        "type": "datasource",
        "query": "prometheus",
        "label": "Data source",
    }
    whole = {
        "title": "RaftMQ",
        "uid": "raftmq",
        "schemaVersion": 39,
        "tags": ["raftmq"],
        "refresh": "15s",
        "time": {"from": "now-1h", "to": "now"},
        "templating": {"list": [source, jobs]},
        "panels": [_panel(number, panel) for number, panel in enumerate(PANELS)],
    }
    return json.dumps(whole, indent=1) + "\n"


def _panel(number: int, panel: Panel) -> dict[str, Any]:
    is_figure = number < _FIGURES
    row, column = divmod(number - _FIGURES, 2)
    chart = {"x": 12 * column, "y": 4 + 8 * row, "w": 12, "h": 8}
    defaults: dict[str, Any] = {"unit": panel.unit, "min": 0}
    if panel.alarm:
        defaults["thresholds"] = _thresholds(_NAMED[panel.alarm].limit)
        if not is_figure:
            defaults["custom"] = {"thresholdsStyle": {"mode": "line"}}
    return {
        "id": number + 1,
        "title": panel.title,
        "description": panel.description,
        "type": "stat" if is_figure else "timeseries",
        "gridPos": {"x": 6 * number, "y": 0, "w": 6, "h": 4} if is_figure else chart,
        "datasource": _SOURCE,
        "fieldConfig": {"defaults": defaults, "overrides": []},
        "targets": [
            {"refId": "A", "expr": _of_jobs(panel.expr), "legendFormat": panel.legend},
        ],
    }


def _thresholds(limit: str) -> dict[str, Any]:
    """Red where the alarm is. limit: as in `> 0.02`."""
    sign, number = limit.split()
    low, high = ("green", "red") if sign == ">" else ("red", "green")
    # A panel is red from this number on, and an alarm only above it.
    value = json.loads(number) or 1
    steps = [{"color": low, "value": None}, {"color": high, "value": value}]
    return {"mode": "absolute", "steps": steps}


def _of_jobs(expr: str) -> str:
    """The expression for the clusters that are chosen on the dashboard."""
    expr = re.sub(r"\bRaftMQ\w+", lambda name: _NAMED[name[0]].figure, expr)
    expr = re.sub(r"\b(raftmq_\w+|ALERTS)\b(?!\{)", r"\1{}", expr)
    expr = re.sub(r"\b(raftmq_\w+|ALERTS)\{", r'\1{job=~"$job", ', expr)
    return expr.replace(", }", "}")


FILES = {
    ROOT / "deploy" / "alerts.yml": rules,
    ROOT / "deploy" / "monitoring" / "dashboard.json": dashboard,
    MONITORING: table,
}
