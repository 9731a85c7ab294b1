"""Maps the manual pages and sections of earlier releases to their current locations.

Older nodes and deployed alerting rules still print these names, so `raftmq manual` accepts them.
The documentation site builds its redirects from the same table.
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
    "decisions/record-parts.md": "internals/storage.md",
    "evidence.md": "internals/fault-injection.md",
    "guarantees.md": "reference/guarantees.md",
    "guides/cache.md#celery": "guides/cache.md#cache",
    "guides/cache.md#methods": "reference/client.md#cache-methods",
    "guides/dashboard.md#charts": "reference/http-and-dashboard.md#charts",
    "guides/dashboard.md#pages": "reference/http-and-dashboard.md#pages",
    "guides/dashboard.md#use-a-reverse-proxy": "reference/http-and-dashboard.md#reverse-proxies",
    "guides/debugging-failures.md#find-where-a-task-is-stuck": "operations/runbook.md#a-task-hangs",
    "guides/debugging-failures.md#sensitive-data": "guides/personal-data.md#personal-data",
    "guides/debugging-failures.md#timeline-limits": "reference/task-history.md#timeline-limits",
    "guides/fairness-and-rate-limits.md#failover-and-edge-cases": (
        "reference/task-features.md#fairness-keys"
    ),
    "guides/http.md#allowed-host-names": "reference/http-and-dashboard.md#allowed-host-names",
    "guides/http.md#errors": "reference/http-and-dashboard.md#errors",
    "guides/http.md#limits": "reference/http-and-dashboard.md#limits",
    "guides/http.md#request-validation": "reference/http-and-dashboard.md#request-validation",
    "guides/locks.md#limits": "reference/client.md#lock-limits",
    "guides/locks.md#methods-states-and-errors": "reference/client.md#lock-methods-and-states",
    "guides/locks.md#options": "reference/client.md#lock-options",
    "guides/migrating.md#how-the-brokers-differ": (
        "reference/migration-details.md#how-the-brokers-differ"
    ),
    "guides/migrating.md#import-rabbitmqs-definitions": (
        "reference/migration-details.md#import-rabbitmqs-definitions"
    ),
    "guides/migrating.md#pretalx-and-airflow": "reference/migration-details.md#pretalx-and-airflow",
    "guides/outbox.md#limits": "reference/task-features.md#outbox",
    "guides/outbox.md#options": "reference/task-features.md#outbox",
    "guides/python-client.md#options": "reference/client.md#client-options",
    "guides/python-client.md#other-methods": "reference/client.md#client-methods",
    "guides/queues.md#arguments": "reference/queues.md#arguments",
    "guides/queues.md#options-and-units": "reference/commands.md#options-and-units",
    "guides/scheduling.md#custom-schedules": "reference/task-features.md#custom-schedules",
    "guides/scheduling.md#daylight-saving-time": "reference/task-features.md#daylight-saving-time",
    "guides/tenants.md#callbacks-and-errbacks": "guides/tenants.md#select-the-tenant-in-tasks",
    "history.md": "guides/debugging-failures.md",
    "http.md": "guides/http.md",
    "install.md": "operations/cluster.md",
    "install.md#sizes": "operations/capacity.md#cpu",
    "internals/decisions.md#four-wrappers-are-installed-for-any-broker": (
        "internals/decisions.md#a-few-wrappers-are-installed-for-any-broker"
    ),
    "internals/decisions.md#shard-0-records-the-enabled-features": (
        "internals/decisions.md#one-feature-level-per-release"
    ),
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
    "operations.md": "operations/cluster.md",
    "operations/cluster.md#production-checklist": "operations/checklist.md#production-checklist",
    "operations/kubernetes.md#add-a-node": "operations/kubernetes.md#scale-the-cluster",
    "operations/monitoring.md#http-responses": "reference/limits.md#http-responses",
    "operations/monitoring.md#metric-labels": "reference/limits.md#metric-labels",
    "operations/monitoring.md#response-limits": "reference/limits.md#response-limits",
    "operations/runbook.md#a-node-exits-with-a-full-disk": "operations/runbook.md#a-disk-is-full",
    "other-languages.md": "guides/http.md",
    "page.md": "guides/dashboard.md",
    "performance.md": "reference/benchmarks.md",
    "promises.md": "reference/compatibility.md",
    "protocol.md": "internals/protocol.md",
    "queues.md": "guides/queues.md",
    "reference/benchmarks.md#a-large-backlog": "reference/benchmarks.md#large-backlogs",
    "reference/benchmarks.md#celery-results": "reference/benchmarks.md#common-workloads",
    "reference/benchmarks.md#cost-by-size": "reference/benchmarks.md#large-backlogs",
    "reference/benchmarks.md#cost-of-a-confirmed-publish": (
        "reference/benchmarks.md#comparison-with-rabbitmq-and-redis"
    ),
    "reference/protocol-numbers.md": "internals/protocol.md#protocol",
    "reference/protocol-numbers.md#error-codes": "reference/celery.md#errors",
    "reference/roles.md": "reference/commands.md#required-roles",
    "release.md": "internals/releasing.md",
    "reference/benchmarks.md#idle-and-large-clusters": (
        "reference/benchmarks.md#cost-of-optional-settings"
    ),
    "reference/benchmarks.md#large-chords": "reference/benchmarks.md#common-workloads",
    "reference/benchmarks.md#paused-tasks": "reference/benchmarks.md#large-backlogs",
    "reference/benchmarks.md#rebuilds": "reference/benchmarks.md#large-backlogs",
    "reference/benchmarks.md#stored-schedules": "reference/benchmarks.md#cost-of-optional-settings",
    "reference/benchmarks.md#task-list": "reference/benchmarks.md#task-history",
    "reference/benchmarks.md#transactional-outbox": (
        "reference/benchmarks.md#cost-of-optional-settings"
    ),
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
    "safe_defaults.md": "reference/celery.md#safe-defaults",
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
    "storage.md": "internals/storage.md",
    "task-ends.md": "reference/task-lifecycle.md",
    "tasks.md": "guides/reliable-tasks.md",
    "workflows.md": "guides/debugging-failures.md",
}
"""The new location of each old page or section, relative to `docs`.

Sections that moved with their page and kept their heading are not listed. If a page became a
section, its unlisted sections lead there.
"""


def current_location(name: str, anchor: str) -> tuple[str, str]:
    """Return the current page and anchor for a location that may have moved.

    If the page has not moved, `name` and `anchor` are returned unchanged.

    Args:
        name: A page name in any form that `raftmq manual` accepts.
        anchor: The anchor of a section, or an empty string for the whole page.
    """
    page = name.removeprefix("docs/").removesuffix(".md") + ".md"
    page = _full_name(page)
    # A section is listed under the name that its page had when the section moved.
    section = MOVED.get(f"{page.removeprefix('operations/')}#{anchor}") or MOVED.get(
        _full_name(f"{MOVED.get(page, page)}#{anchor}")
    )
    if not (location := section or MOVED.get(page)):
        return name, anchor
    new_page, _, new_anchor = location.partition("#")
    return f"docs/{new_page}", new_anchor or anchor


def _full_name(name: str) -> str:
    """Return the old location that ends with `name`, or else `name` itself."""
    return next((old for old in MOVED if f"/{old}".endswith(f"/{name}")), name)
