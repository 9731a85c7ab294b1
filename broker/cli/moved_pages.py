"""Maps the manual pages and sections of earlier releases to their current locations.

Older nodes and deployed alerting rules still print these names, so `raftmq manual` accepts them.
The documentation site builds its redirects from the same table.
"""

import posixpath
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
    "guides/dashboard.md#use-a-reverse-proxy": "guides/dashboard.md#reverse-proxies",
    "guides/debugging-failures.md#find-where-a-task-is-stuck": "operations/runbook.md#a-task-hangs",
    "guides/debugging-failures.md#sensitive-data": "guides/personal-data.md#personal-data",
    "guides/debugging-failures.md#timeline-limits": "reference/task-history.md#timeline-limits",
    "guides/fairness-and-rate-limits.md#failover-and-edge-cases": (
        "guides/fairness-and-rate-limits.md"
    ),
    "guides/migrating.md#pretalx-and-airflow": (
        "guides/existing-applications.md#pretalx-and-airflow"
    ),
    "guides/queues.md#options-and-units": "reference/commands.md#options-and-units",
    "guides/reliable-tasks.md#avoid-repeated-or-overlapping-runs": (
        "guides/unique-tasks.md#avoid-repeated-or-overlapping-runs"
    ),
    "guides/reliable-tasks.md#deduplication": "guides/unique-tasks.md#deduplication",
    "guides/reliable-tasks.md#deploy-in-any-order": "guides/deploys.md#deploy-in-any-order",
    "guides/reliable-tasks.md#pause-a-task": "guides/deploys.md#pause-a-task",
    "guides/reliable-tasks.md#revoke-a-task": "guides/deploys.md#revoke-a-task",
    "guides/reliable-tasks.md#singleton-tasks": "guides/singleton-tasks.md#singleton-tasks",
    "guides/reliable-tasks.md#unique-tasks": "guides/unique-tasks.md#unique-tasks",
    "guides/scheduling.md#change-the-schedule-at-run-time": (
        "guides/periodic-tasks.md#change-the-schedule-at-run-time"
    ),
    "guides/scheduling.md#custom-schedules": "guides/periodic-tasks.md#custom-schedules",
    "guides/scheduling.md#daylight-saving-time": "guides/periodic-tasks.md#daylight-saving-time",
    "guides/scheduling.md#list-upcoming-runs": "guides/periodic-tasks.md#list-upcoming-runs",
    "guides/scheduling.md#missed-and-duplicate-runs": (
        "guides/periodic-tasks.md#missed-and-duplicate-runs"
    ),
    "guides/scheduling.md#monitor-scheduled-jobs": (
        "guides/periodic-tasks.md#monitor-scheduled-jobs"
    ),
    "guides/scheduling.md#periodic-tasks": "guides/periodic-tasks.md",
    "guides/scheduling.md#scheduling": "guides/scheduling.md",
    "guides/tenants.md#callbacks-and-errbacks": "guides/tenants.md#select-the-tenant-in-tasks",
    "history.md": "guides/debugging-failures.md",
    "http.md": "guides/http.md",
    "install.md": "operations/cluster.md",
    "install.md#sizes": "operations/capacity.md#cpu",
    "internals/architecture.md#cluster-mechanisms": "internals/architecture.md#the-core",
    "internals/architecture.md#services": "internals/architecture.md#the-services",
    "internals/architecture.md#source-layout": "internals/architecture.md#the-source-tree",
    "internals/architecture.md#the-path-of-a-message": (
        "internals/architecture.md#the-path-of-a-task"
    ),
    "internals/decisions.md#four-wrappers-are-installed-for-any-broker": (
        "internals/decisions.md#a-few-wrappers-are-installed-for-any-broker"
    ),
    "internals/decisions.md#the-start-mark-waits-for-the-kernel-not-for-a-commit": (
        "internals/decisions.md#a-task-starts-after-its-mark-is-committed"
    ),
    "internals/decisions.md#unsecured-clusters-keep-working": (
        "internals/decisions.md#a-node-on-a-network-requires-security"
    ),
    "internals/decisions.md#each-node-enforces-required-security": (
        "internals/decisions.md#a-node-on-a-network-requires-security"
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
    "operations/upgrades.md#secure-a-node-that-was-left-open": (
        "../CHANGELOG.md#secure-a-node-that-was-left-open"
    ),
    "operations/upgrades.md#upgrade-a-cluster-older-than-020": (
        "../CHANGELOG.md#upgrade-a-cluster-older-than-020"
    ),
    "operations/upgrades.md#upgrade-from-a-020-preview": (
        "../CHANGELOG.md#upgrade-from-a-020-preview"
    ),
    "operations/upgrades.md#with-020": "../CHANGELOG.md#with-020",
    "operations/upgrades.md#with-030": "../CHANGELOG.md#with-030",
    "operations/upgrades.md#with-040": "../CHANGELOG.md#with-040",
    "operations/upgrades.md#with-workers-and-schedulers-older-than-020": (
        "../CHANGELOG.md#with-workers-and-schedulers-older-than-020"
    ),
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
    "reference/celery.md#urls": "reference/urls.md#cluster-urls",
    "reference/client.md": "guides/python-client.md",
    "reference/client.md#ca-certificates-in-a-url": "reference/urls.md#ca-certificates-in-a-url",
    "reference/client.md#cache-errors": "guides/cache.md#errors",
    "reference/client.md#cache-methods": "guides/cache.md#methods",
    "reference/client.md#cache-options": "guides/cache.md#options",
    "reference/client.md#caches": "guides/cache.md#cache",
    "reference/client.md#caches-during-failures": "guides/cache.md#failure-behavior",
    "reference/client.md#client": "guides/python-client.md#options",
    "reference/client.md#client-errors": "guides/python-client.md#errors",
    "reference/client.md#client-locks-and-caches": "guides/python-client.md#python-client",
    "reference/client.md#client-methods": "guides/python-client.md#other-methods",
    "reference/client.md#client-options": "guides/python-client.md#options",
    "reference/client.md#dogpilecache-arguments": "guides/cache.md#dogpilecache",
    "reference/client.md#forks": "guides/python-client.md#limits",
    "reference/client.md#lists-of-urls": "reference/urls.md#lists-of-urls",
    "reference/client.md#lock-errors": "guides/locks.md#methods-states-and-errors",
    "reference/client.md#lock-limits": "guides/locks.md#limits",
    "reference/client.md#lock-methods-and-states": "guides/locks.md#methods-states-and-errors",
    "reference/client.md#lock-options": "guides/locks.md#options",
    "reference/client.md#locks": "guides/locks.md#locks",
    "reference/client.md#locks-during-failures": "guides/locks.md#failure-behavior",
    "reference/client.md#urls": "reference/urls.md#cluster-urls",
    "reference/compatibility.md#unrecorded-runs": "reference/limitations.md#workers-and-celery",
    "reference/django-backends.md": "guides/django.md",
    "reference/django-backends.md#cache-backend": "guides/django.md#use-raftmq-as-the-cache",
    "reference/django-backends.md#django-backends": "guides/django.md",
    "reference/django-backends.md#task-backend": "guides/django.md#use-djangotasks",
    "reference/http-and-dashboard.md": "guides/http.md",
    "reference/http-and-dashboard.md#bulk-changes": "guides/dashboard.md#handle-an-incident",
    "reference/http-and-dashboard.md#charts": "guides/dashboard.md#charts",
    "reference/http-and-dashboard.md#consuming": "guides/http.md#publish-and-consume-messages",
    "reference/http-and-dashboard.md#dashboard": "guides/dashboard.md#dashboard",
    "reference/http-and-dashboard.md#http-and-dashboard-behavior": "guides/http.md#http-api",
    "reference/http-and-dashboard.md#locks-and-caches": "guides/http.md#locks",
    "reference/http-and-dashboard.md#pages": "guides/dashboard.md#pages",
    "reference/http-and-dashboard.md#queues-and-messages": (
        "guides/http.md#inspect-and-manage-queues"
    ),
    "reference/http-and-dashboard.md#requests": "guides/http.md#conventions",
    "reference/http-and-dashboard.md#responses": "guides/http.md#limits",
    "reference/http-and-dashboard.md#reverse-proxies": "guides/dashboard.md#reverse-proxies",
    "reference/http-and-dashboard.md#tasks": "guides/http.md#query-the-task-history",
    "reference/http-and-dashboard.md#worker-controls": "guides/dashboard.md#manage-a-worker",
    "reference/migration-details.md": "guides/migrating.md",
    "reference/migration-details.md#celery-migrate": "guides/migrating.md#limits",
    "reference/migration-details.md#django-celery-beat-entries": (
        "guides/periodic-tasks.md#migrate-from-django-celery-beat"
    ),
    "reference/migration-details.md#migration-details": (
        "guides/migrating.md#migrating-from-redis-or-rabbitmq"
    ),
    "reference/migration-details.md#pretalx-and-airflow": (
        "guides/existing-applications.md#pretalx-and-airflow"
    ),
    "reference/migration-details.md#rabbitmq": "guides/migrating.md#from-rabbitmq",
    "reference/protocol-numbers.md": "internals/protocol.md#protocol",
    "reference/protocol-numbers.md#error-codes": "reference/celery.md#errors",
    "reference/queues.md": "guides/queues.md",
    "reference/queues.md#browsing-and-bulk-changes": "guides/queues.md#inspect-a-queue",
    "reference/queues.md#effect-on-existing-messages": "guides/queues.md#limits",
    "reference/queues.md#message-states": "guides/queues.md#queue-types-and-message-states",
    "reference/queues.md#policy-conflicts": "guides/queues.md#overlapping-policies",
    "reference/queues.md#queues-and-policies": "guides/queues.md#managing-queues",
    "reference/roles.md": "reference/commands.md#required-roles",
    "reference/task-features.md": "guides/reliable-tasks.md",
    "reference/task-features.md#commands-for-keys": (
        "guides/fairness-and-rate-limits.md#inspect-keys"
    ),
    "reference/task-features.md#cron-expressions": "guides/periodic-tasks.md#cron-expressions",
    "reference/task-features.md#custom-schedules": "guides/periodic-tasks.md#custom-schedules",
    "reference/task-features.md#daylight-saving-time": (
        "guides/periodic-tasks.md#daylight-saving-time"
    ),
    "reference/task-features.md#dead-letters-and-delivery-limits": (
        "guides/reliable-tasks.md#delivery-limits"
    ),
    "reference/task-features.md#declined-paused-and-revoked-tasks": (
        "guides/deploys.md#deploy-pause-and-revoke-tasks"
    ),
    "reference/task-features.md#declined-tasks": "guides/deploys.md#deploy-in-any-order",
    "reference/task-features.md#delayed-tasks": "guides/scheduling.md#delay-a-task",
    "reference/task-features.md#failed-tasks": "guides/reliable-tasks.md#retries",
    "reference/task-features.md#fairness-keys": "guides/fairness-and-rate-limits.md",
    "reference/task-features.md#holds": "guides/fairness-and-rate-limits.md#back-off-after-a-429",
    "reference/task-features.md#job-outcomes": "guides/periodic-tasks.md#job-outcomes",
    "reference/task-features.md#kept-failed-tasks": "guides/reliable-tasks.md#keep-failed-tasks",
    "reference/task-features.md#missed-and-duplicate-runs": (
        "guides/periodic-tasks.md#missed-and-duplicate-runs"
    ),
    "reference/task-features.md#outbox": "guides/outbox.md#options",
    "reference/task-features.md#paused-tasks": "guides/deploys.md#pause-a-task",
    "reference/task-features.md#periodic-tasks": "guides/periodic-tasks.md",
    "reference/task-features.md#rate-and-concurrency-limits": (
        "guides/fairness-and-rate-limits.md#rate-and-concurrency-limits"
    ),
    "reference/task-features.md#revocation": "guides/deploys.md#revoke-a-task",
    "reference/task-features.md#scheduler-options": "guides/periodic-tasks.md#scheduler-options",
    "reference/task-features.md#singleton-tasks": "guides/singleton-tasks.md#options",
    "reference/task-features.md#stored-entries": (
        "guides/periodic-tasks.md#change-the-schedule-at-run-time"
    ),
    "reference/task-features.md#strict-rates": "guides/fairness-and-rate-limits.md#strict-rates",
    "reference/task-features.md#task-features": "guides/reliable-tasks.md",
    "reference/task-features.md#tasks-of-disconnected-workers": (
        "guides/reliable-tasks.md#fencing-tokens"
    ),
    "reference/task-features.md#tenant-scope": "guides/tenants.md#what-the-scope-separates",
    "reference/task-features.md#unique-tasks": "guides/unique-tasks.md#options",
    "reference/task-features.md#upcoming-and-overdue-runs": (
        "guides/periodic-tasks.md#list-upcoming-runs"
    ),
    "reference/task-history.md#blocked-workflows": "guides/debugging-failures.md#blocked-workflows",
    "reference/task-history.md#erasure": "guides/personal-data.md#erase-a-persons-data",
    "reference/task-history.md#errbacks-and-next-steps": (
        "guides/debugging-failures.md#tasks-whose-errback-has-run"
    ),
    "reference/task-history.md#filters": "guides/debugging-failures.md#filters",
    "reference/task-history.md#gaps-in-masking": "guides/personal-data.md#gaps-in-masking",
    "reference/task-history.md#lost-workers": "guides/debugging-failures.md#lost-workers",
    "reference/task-history.md#masking": "guides/personal-data.md#secret-arguments",
    "reference/task-history.md#retention": "guides/debugging-failures.md#retention",
    "reference/task-history.md#retries-by-id": "guides/debugging-failures.md#retry-one-task",
    "reference/task-history.md#retries-of-workflows": (
        "guides/debugging-failures.md#retry-a-workflow"
    ),
    "reference/task-history.md#statistics": "guides/debugging-failures.md#find-slow-tasks",
    "reference/task-history.md#stored-data": "guides/debugging-failures.md#limits",
    "reference/task-history.md#tasks-without-kept-arguments": (
        "guides/personal-data.md#keep-no-arguments"
    ),
    "reference/task-history.md#timelines-and-workflows": (
        "guides/debugging-failures.md#inspect-a-task-or-workflow"
    ),
    "reference/task-lifecycle.md#checkpoints": "guides/resumable-tasks.md#resumable-tasks",
    "reference/task-lifecycle.md#crash-counting": "guides/reliable-tasks.md#poison-tasks",
    "reference/task-lifecycle.md#dead-lettered-tasks": "guides/reliable-tasks.md#dead-letters",
    "reference/task-lifecycle.md#deduplicated-calls": (
        "guides/unique-tasks.md#results-of-merged-calls"
    ),
    "reference/task-lifecycle.md#repair-a-failed-chord": (
        "guides/debugging-failures.md#repair-a-failed-chord"
    ),
    "reference/task-lifecycle.md#unique-tasks": "guides/unique-tasks.md#waiting-calls",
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
    names = (page.removeprefix("operations/"), MOVED.get(page, page))
    section = next(filter(None, (MOVED.get(_full_name(f"{each}#{anchor}")) for each in names)), "")
    if not (location := section or MOVED.get(page)):
        return name, anchor
    new_page, _, new_anchor = location.partition("#")
    return posixpath.normpath(f"docs/{new_page}"), new_anchor if section else new_anchor or anchor


def _full_name(name: str) -> str:
    """Return the old location that ends with `name`, or else `name` itself."""
    return next((old for old in MOVED if f"/{old}".endswith(f"/{name}")), name)
