"""The HTTP route table.

The aiohttp application, the route reference in the manual, the listing at `/` and `GET
/openapi.json` are all generated from it.
"""

from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any, Final

import msgspec

from broker.actions import nodes
from broker.actions.backups import RecordBackup
from broker.actions.catalog import actions_of
from broker.actions.tasks.new_task import NewTask
from broker.actions.tasks.retry import Again
from broker.core.cluster.backup import BackupPull
from broker.http import (
    access,
    cached_values,
    locks,
    message_groups,
    messages,
    node_handlers,
    tasks,
    users,
)
from broker.http.action_endpoints import endpoint, node_endpoint
from broker.http.endpoints import (
    ADMIN,
    APP,
    BOOLEAN,
    CURSOR,
    IDS,
    MONITOR,
    OPEN,
    OPERATOR,
    SECONDS,
    TEXT,
    TEXT_OR_EMPTY,
    TEXTS,
    TOKEN_MAX,
    USER,
    Body,
    Endpoint,
    number,
    text,
    word,
)
from broker.http.held_locks import Acquisition, LockHandlers, LockToken
from broker.http.message_groups import QueueGroups
from broker.http.new_messages import ONE_BODY, NewMessage, RoutedMessage
from broker.http.node_handlers import PathList
from broker.http.overview import ClusterHandlers, OverviewView, QueueLoad, bindings
from broker.http.taken_messages import (
    ONE_RECEIPT,
    KeptReceipt,
    MessageHandlers,
    ReceiptChoice,
    Returned,
    Taking,
)
from broker.wire.access import AuditRecord
from broker.wire.locks import LOCKS_MAX
from broker.wire.queues import LIMIT_MAX, PREVIEW_MAX, STATES
from broker.wire.status import ClusterStatus, NodeStatus, QueueStatus, SessionStatus

PAGE: Final = {
    "state": word(*STATES),
    "after": CURSOR,
    "limit": number(LIMIT_MAX, 1),
    "task": TEXT,
    "task_id": TEXT,
    "key": TEXT,
    "older_than": SECONDS,
    "ids": IDS,
    "preview": number(PREVIEW_MAX),
}
LOCKS: Final = {
    "vhost": TEXT,
    "domain": TEXT_OR_EMPTY,
    "prefix": TEXT_OR_EMPTY,
    "waiting": BOOLEAN,
    "after_domain": TEXT_OR_EMPTY,
    "after": TEXTS,
    "limit": number(LOCKS_MAX, 1),
}
WAITS: Final = {"vhost": TEXT, "domain": TEXT_OR_EMPTY, "format": word("json", "text", "dot")}
DEADLOCKS: Final = {**WAITS, "format": word("json", "text")}
BREAK: Final = {"domain": TEXT_OR_EMPTY, "token": number(TOKEN_MAX)}
PREFIX: Final = {"prefix": TEXT_OR_EMPTY}
OF_VHOST: Final = {"vhost": TEXT}
CURSOR_HINT: Final = "send the value of `next` from the previous response"
BY: Final = text(
    message_groups.BY_PATTERN, f"send a comma-separated list of {', '.join(message_groups.BY)}"
)
GROUP_CURSOR: Final = text(message_groups.PLACE_PATTERN, CURSOR_HINT)
GROUPS: Final = {"state": word(*STATES), "by": BY, "after": GROUP_CURSOR}
DEAD: Final = {"vhost": TEXT, "by": BY, "after": GROUP_CURSOR}
SCHEDULED: Final = {
    "vhost": TEXT,
    "limit": number(LIMIT_MAX, 1),
    "after": text(message_groups.CURSOR_PATTERN, CURSOR_HINT),
}

LOG: Final = Body(node_handlers.NewLogLevel, "send level")
LIMITS: Final = Body(
    dict[str, msgspec.Raw], "send an object that maps limit names to integers", shown=dict[str, int]
)
SELECTION_BODIES: Final = {
    verb: Body(messages.MessageChoice, rule=rule, filters=messages.FILTERS)
    for verb, rule in messages.MESSAGE_CHANGES.items()
}
PULL: Final = Body(BackupPull, "send ticket and wish")
LOGIN: Final = Body(access.Credentials, "send user and password")
TASK: Final = Body(NewTask, "send task", is_large=True, rule=tasks.ONE_TIME)
MESSAGE: Final = Body(NewMessage, is_large=True, rule=ONE_BODY)
ROUTED: Final = Body(RoutedMessage, is_large=True, rule=ONE_BODY)
TAKING: Final = Body(Taking)
HELD: Final = Body(LockToken, "send token")
RECEIPTS: Final = Body(ReceiptChoice, rule=ONE_RECEIPT)
RETURNED: Final = Body(Returned, rule=ONE_RECEIPT)
NEW_USER: Final = Body(users.NewUser, "send name, password and grants", is_secret=True)
USER_CHANGE: Final = Body(users.UserChange, is_secret=True)
SECURITY: Final = Body(users.SecurityChange, "send `on` as true or false")
VALUE: Final = Body(cached_values.NewValue, "send value", is_large=True)

# --- Route table --------------------------------------------------------------------------

QUEUE: Final = "/queues/{vhost}/{name}"
MESSAGES: Final = f"{QUEUE}/messages"
LOCK: Final = "/locks/{vhost}/{name}"
CACHE: Final = "/caches/{vhost}/{cache}"
CACHED: Final = CACHE + "/values/{key}"


def routes(node: node_handlers.NodeHandlers, cluster: ClusterHandlers) -> tuple[Endpoint, ...]:
    """Return all HTTP routes.

    The order matters because the manual merges adjacent routes that have the same summary.
    """
    return (
        *_node_routes(node),
        *_cluster_routes(cluster),
        *_user_routes(cluster),
        *_action_routes(cluster, "webhook"),
        *_action_routes(cluster, "warning"),
        *_queue_routes(node, cluster),
        *_task_routes(cluster),
        *_lock_routes(node, cluster),
        *_cache_routes(cluster),
    )


def _action_routes(
    cluster: ClusterHandlers, kind: str, answers: Mapping[str, Callable[..., Any]] = {}
) -> Iterator[Endpoint]:
    """Return the routes for all actions in the command group `kind`, such as "queue".

    `answers` overrides the handlers of individual actions, by command name. See `endpoint`.
    """
    return (
        endpoint(action, cluster.invalidating, answers.get(action.command))
        for action in actions_of(kind)
    )


def _node_routes(node: node_handlers.NodeHandlers) -> tuple[Endpoint, ...]:
    return (
        Endpoint("GET", "/", "listPaths", USER, node.paths, view=PathList),
        Endpoint("GET", "/openapi.json", "getOpenapi", USER, node.document, view=Any),
        Endpoint("GET", "/health", "getHealth", OPEN, node.health, view=Any),
        Endpoint("GET", "/ready", "getReadiness", OPEN, node.ready, view=Any),
        Endpoint("POST", "/login", "login", OPEN, access.login, body=LOGIN),
        Endpoint("POST", "/logout", "logout", OPEN, access.logout),
        Endpoint("GET", "/audit", "listAuditRecords", ADMIN, access.audit, view=list[AuditRecord]),
        Endpoint("GET", "/me", "getOwnUser", USER, access.me),
        Endpoint("GET", "/status", "getNodeStatus", MONITOR, node.status, view=NodeStatus),
        Endpoint(
            "GET", "/log", "getLogLevel", MONITOR, node.log_level, view=node_handlers.NewLogLevel
        ),
        Endpoint("PUT", "/log", "setLogLevel", ADMIN, node.change_log, body=LOG),
        Endpoint("GET", "/metrics", "getMetrics", MONITOR, node.metrics, view=str),
        Endpoint(
            "GET", "/cluster/members", "listMembers", MONITOR, node.members, view=ClusterStatus
        ),
        *(node_endpoint(action, node) for action in nodes.ACTIONS),
        Endpoint("GET", "/cluster/rebalance", "listMoves", MONITOR, node.moves),
        Endpoint("GET", "/cluster/limits", "getLimits", MONITOR, node.limits, view=dict[str, int]),
        Endpoint(
            "POST",
            "/cluster/limits",
            "setLimits",
            ADMIN,
            node.change_limits,
            body=LIMITS,
            view=dict[str, int],
        ),
        Endpoint("POST", "/cluster/backup", "beginBackup", ADMIN, node.begin_backup),
        Endpoint(
            "POST",
            r"/cluster/backup/{shard:\d+}",
            "getBackupPart",
            ADMIN,
            node.back_up,
            body=PULL,
            view=Any,
        ),
    )


def _cluster_routes(cluster: ClusterHandlers) -> tuple[Endpoint, ...]:
    listed = list[SessionStatus]
    return (
        endpoint(RecordBackup, cluster.invalidating),
        Endpoint("GET", "/overview", "getOverview", MONITOR, cluster.overview, view=OverviewView),
        Endpoint("GET", "/cluster/nodes", "listNodes", MONITOR, cluster.nodes),
        Endpoint("GET", "/sessions", "listSessions", MONITOR, cluster.sessions, view=listed),
        *_action_routes(cluster, "cluster"),
        *_action_routes(cluster, "session"),
        *_action_routes(cluster, "exchange"),
        Endpoint("GET", "/bindings", "listBindings", MONITOR, bindings),
        *_action_routes(cluster, "policy"),
    )


def _user_routes(cluster: ClusterHandlers) -> tuple[Endpoint, ...]:
    user = "/users/{name}"
    return (
        *_action_routes(cluster, "user"),
        Endpoint("POST", "/users", "addUser", ADMIN, users.add, body=NEW_USER),
        Endpoint("PUT", user, "changeUser", ADMIN, users.change, body=USER_CHANGE),
        Endpoint("GET", "/security", "getSecurity", ADMIN, users.security),
        Endpoint("POST", "/security", "setSecurity", ADMIN, users.set_security, body=SECURITY),
    )


def _queue_routes(
    node: node_handlers.NodeHandlers, cluster: ClusterHandlers
) -> tuple[Endpoint, ...]:
    after, every = cluster.invalidating, QueueGroups(cluster)
    calls = MessageHandlers(node.name, node.record_usage)
    change = {
        verb: after(partial(messages.change_messages, verb=verb))
        for verb in messages.MESSAGE_CHANGES
    }
    listed = list[QueueStatus]
    return (
        Endpoint("GET", "/queues", "listQueues", MONITOR, cluster.queues, view=listed),
        *_action_routes(cluster, "queue", {"queue show": cluster.queue}),
        *_action_routes(cluster, "key"),
        Endpoint("GET", f"{QUEUE}/load", "getQueueLoad", MONITOR, cluster.load, view=QueueLoad),
        Endpoint("GET", MESSAGES, "listMessages", APP, messages.messages, PAGE),
        *_action_routes(cluster, "message"),
        Endpoint(
            "GET",
            f"{QUEUE}/groups",
            "countMessages",
            MONITOR,
            message_groups.groups,
            GROUPS,
            is_summary=True,
        ),
        Endpoint("GET", "/dead", "countDeadMessages", MONITOR, every.dead, DEAD, is_summary=True),
        Endpoint(
            "GET",
            "/scheduled",
            "listScheduledMessages",
            MONITOR,
            every.scheduled,
            SCHEDULED,
            is_summary=True,
        ),
        *(
            Endpoint(
                "POST", f"{QUEUE}/{verb}", f"{verb}Messages", APP, act, body=SELECTION_BODIES[verb]
            )
            for verb, act in change.items()
        ),
        Endpoint("POST", f"{QUEUE}/publish", "publishMessage", APP, calls.publish, body=MESSAGE),
        Endpoint(
            "POST",
            "/exchanges/{vhost}/{name}/publish",
            "publishToExchange",
            APP,
            calls.publish_to,
            body=ROUTED,
        ),
        Endpoint("POST", f"{QUEUE}/take", "takeMessages", APP, calls.take, body=TAKING),
        Endpoint("POST", f"{QUEUE}/ack", "ackMessages", APP, calls.ack, body=RECEIPTS),
        Endpoint(
            "POST", f"{QUEUE}/return", "returnMessages", APP, calls.return_messages, body=RETURNED
        ),
        Endpoint("POST", f"{QUEUE}/keep", "keepMessage", APP, calls.keep, body=Body(KeptReceipt)),
    )


def _task_routes(cluster: ClusterHandlers) -> tuple[Endpoint, ...]:
    show = tasks.TaskHandlers(cluster.session_info).show
    return (
        Endpoint("POST", "/tasks", "sendTask", APP, tasks.send, body=TASK),
        Endpoint("GET", "/tasks/{id}", "getTask", MONITOR, show, OF_VHOST),
        Endpoint(
            "POST",
            "/tasks/{id}/again",
            "runTaskAgain",
            APP,
            tasks.run_again,
            body=Body(Again),
        ),
        *_action_routes(cluster, "task"),
        *_action_routes(cluster, "schedule"),
        *_action_routes(cluster, "deploy"),
        *_action_routes(cluster, "worker"),
    )


def _lock_routes(
    node: node_handlers.NodeHandlers, cluster: ClusterHandlers
) -> tuple[Endpoint, ...]:
    calls = LockHandlers(node.name, node.record_usage)
    return (
        Endpoint("GET", "/locks", "listLocks", MONITOR, locks.locks, LOCKS),
        Endpoint(
            "GET",
            "/locks/waits",
            "listLockWaits",
            MONITOR,
            locks.waits,
            WAITS,
            view=locks.GraphView,
        ),
        Endpoint(
            "GET",
            "/locks/deadlocks",
            "listDeadlocks",
            MONITOR,
            locks.deadlocks,
            DEADLOCKS,
            view=locks.DeadlocksView,
        ),
        *_action_routes(cluster, "lock"),
        Endpoint("DELETE", LOCK, "breakLock", OPERATOR, locks.break_lock, BREAK),
        Endpoint(
            "POST", f"{LOCK}/acquire", "acquireLock", APP, calls.acquire, body=Body(Acquisition)
        ),
        Endpoint("POST", f"{LOCK}/renew", "renewLock", APP, calls.renew, body=HELD),
        Endpoint("POST", f"{LOCK}/release", "releaseLock", APP, calls.release, body=HELD),
    )


def _cache_routes(cluster: ClusterHandlers) -> tuple[Endpoint, ...]:
    return (
        *_action_routes(cluster, "cache", {"cache delete": cached_values.delete}),
        Endpoint("GET", CACHE, "countCachedValues", MONITOR, cached_values.count_keys, PREFIX),
        Endpoint("GET", CACHED, "getCachedValue", APP, cached_values.read),
        Endpoint("PUT", CACHED, "setCachedValue", APP, cached_values.write, body=VALUE),
    )
