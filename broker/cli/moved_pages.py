"""Maps the manual pages and sections of earlier releases to their current locations.

Older nodes and deployed alerting rules still print these names, so `raftmq manual` accepts them.
"""

from __future__ import annotations

from typing import Final

MOVED: Final = {
    "cache.md": "guides/cache.md",
    "celery.md": "reference/celery.md",
    "celery.md#lost-workers": "guides/reliable-tasks.md#worker-crashes",
    "certificates.md": "operations/security.md",
    "client.md": "guides/python-client.md",
    "compatibility.md": "reference/compatibility.md",
    "evidence.md": "internals/fault-injection.md",
    "guarantees.md": "reference/guarantees.md",
    "history.md": "guides/debugging-failures.md",
    "http.md": "guides/http.md",
    "install.md": "operations/cluster.md",
    "install.md#sizes": "operations/capacity.md#cpu",
    "internals/mechanisms.md": "internals/architecture.md",
    "keys.md": "guides/fairness-and-rate-limits.md",
    "keys.md#look": "guides/fairness-and-rate-limits.md#inspect-keys",
    "locks.md": "guides/locks.md",
    "migrate.md": "guides/migrating.md",
    "monitoring.md": "operations/monitoring.md",
    "one-server.md": "operations/single-server.md",
    "operate.md": "operations/cluster.md",
    "operate.md#files-and-connections": "operations/capacity.md#connections",
    "operate.md#limits": "operations/capacity.md#cluster-limits",
    "operate.md#roll-back-an-upgrade": "operations/upgrades.md#roll-back-an-upgrade",
    "operate.md#upgrade": "operations/upgrades.md#upgrades",
    "other-languages.md": "guides/http.md",
    "page.md": "guides/dashboard.md",
    "performance.md": "reference/benchmarks.md",
    "promises.md": "reference/compatibility.md",
    "queues.md": "guides/queues.md",
    "release.md": "internals/releasing.md",
    "results.md": "reference/celery.md",
    "runbook.md": "operations/runbook.md",
    "runbook.md#a-queue-grows": "operations/runbook.md#a-queue-is-growing",
    "runbook.md#a-record-is-damaged": "operations/runbook.md#a-record-is-corrupted",
    "runbook.md#backpressure-levels": "reference/limits.md#backpressure-levels",
    "runbook.md#messages-are-dead": "operations/runbook.md#messages-are-parked",
    "runbook.md#prometheus-gets-no-answer": "operations/runbook.md#prometheus-cannot-scrape-a-node",
    "runbook.md#replicas-differ": "operations/runbook.md#replicas-have-diverged",
    "runbook.md#tasks-fail": "operations/runbook.md#tasks-are-failing",
    "runbook.md#workers-die": "operations/runbook.md#workers-are-lost",
    "runbook.md#writes-to-the-cache-are-slow": "operations/runbook.md#cache-writes-are-slow",
    "security.md": "operations/security.md",
    "security.md#1-create-certificates-and-secrets": (
        "reference/installation.md#1-create-certificates-and-secrets"
    ),
    "security.md#2-configure-the-nodes": "reference/installation.md#2-configure-the-nodes",
    "security.md#3-add-users": "reference/installation.md#3-add-users",
    "security.md#4-configure-the-clients": "reference/installation.md#4-configure-the-clients",
    "security.md#5-turn-security-on": "reference/installation.md#5-turn-security-on",
    "security.md#nodes-that-are-open-to-everybody": "operations/security.md#unsecured-nodes",
    "single-server.md#schedule-backups": "operations/backup.md#backup-and-restore",
    "single-server.md#the-systemd-unit": "reference/installation.md#the-systemd-unit",
    "task-ends.md": "reference/task-lifecycle.md",
    "tasks.md": "guides/reliable-tasks.md",
    "workflows.md": "guides/debugging-failures.md",
}
"""The new location of each old page or section, relative to `docs`.

Sections that moved with their page and kept their heading are not listed.
"""


def current_location(name: str, anchor: str) -> tuple[str, str]:
    """Return the current page and anchor for a location that may have moved.

    If the page has not moved, `name` and `anchor` are returned unchanged.

    Args:
        name: A page name in any form that `raftmq manual` accepts.
        anchor: The anchor of a section, or an empty string for the whole page.
    """
    page = name.removeprefix("docs/").removesuffix(".md") + ".md"
    page = next((old for old in MOVED if f"/{old}".endswith(f"/{page}")), page)
    section = MOVED.get(f"{page.removeprefix('operations/')}#{anchor}")
    if not (location := section or MOVED.get(page)):
        return name, anchor
    new_page, _, new_anchor = location.partition("#")
    return f"docs/{new_page}", new_anchor or anchor
