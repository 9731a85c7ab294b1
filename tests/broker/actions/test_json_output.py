"""Tests that the keys in each command's JSON output are stable, because scripts use them."""

import json
from collections.abc import Iterable
from contextlib import nullcontext
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
from click.testing import CliRunner

from broker.actions.catalog import CLIENT_ACTIONS
from broker.actions.tasks.history import ListRuns
from broker.actions.tasks.show_timeline import ShowTimeline
from broker.actions.tasks.workers import ListGoneWorkers
from broker.cli import action_commands, cli
from broker.client.queues.messages import Found, Page, Revoked
from broker.client.queues.topology import Policy, QueueInfo
from broker.client.tasks.runs import RunPage
from broker.client.tasks.stats import aggregate_stats
from broker.tasks.model.failure_causes import failure_of
from broker.wire.access import UserView
from broker.wire.cache import CachedView, CacheView, DirectoryView
from broker.wire.keys import KeysView
from broker.wire.locks import LockPage, LockView
from broker.wire.queue_history import QueueHistory
from broker.wire.queues import MessageView
from broker.wire.status import ExchangeStatus, PolicyStatus, QueueStatus, SessionStatus
from broker.wire.task_ends import EndState, TaskEnd
from broker.wire.tasks import Deploy, EndedTask, FoundTasks, GoneWorker, HistorySize

QUEUE = QueueStatus(
    vhost="/",
    name="q",
    shard=0,
    durable=True,
    exclusive=False,
    auto_delete=False,
    ready=3,
    checked_out=0,
    consumers=1,
)
LOCK = LockView(
    vhost="/",
    domain="",
    name="l",
    shard=1,
    mode="exclusive",
    limit=0,
    held=0,
    waiting=0,
    holders=[],
    waiters=[],
)
MESSAGE = MessageView(
    queue="q",
    id=7,
    state="ready",
    priority=0,
    deliveries=0,
    published_ms=0,
    age_ms=0,
    exchange="",
    routing_key="q",
    bytes=1,
    headers={"id": "t"},
)
EXCHANGE = ExchangeStatus(
    vhost="/",
    name="e",
    kind="topic",
    durable=True,
    auto_delete=False,
    internal=False,
    arguments={},
    policy="",
)
POLICY = PolicyStatus(vhost="/", name="p", pattern="", apply_to="all", priority=0, settings={})
SESSION = SessionStatus(id=7, vhost="/", user="u", node="n1", epoch=1, client={}, connected=True)
FAILURE = EndedTask(1, "/", "q", TaskEnd("pay", "t", EndState.FAILURE))
GONE = GoneWorker(worker="w1", host="web1", pid="1", vhost="/", session=7, since_ms=0)
SEEN = {"queues": QUEUE, "sessions": SESSION, "exchanges": EXCHANGE, "policies": POLICY}

BINDING = {"queue", "exchange", "routing_key"}
POLICY_SET = {"policy", "drops_from", "conflicts", "warnings", "dry_run"}
EXCHANGE_BINDING = {"exchange", "source", "routing_key"}
KEYS = {
    "queue show q": {field.name for field in msgspec.structs.fields(QueueStatus)},
    "queue create q": {"name", "messages", "consumers"},
    "queue delete q --yes": {"messages", "dry_run"},
    "queue delete q --dry-run": {"messages", "dry_run"},
    "queue pause q": {"paused", "dry_run"},
    "queue pause q --dry-run": {"paused", "dry_run"},
    "queue resume q": {"paused", "dry_run"},
    "queue resume q --dry-run": {"paused", "dry_run"},
    "queue history q": {"step_ms", "until_ms", "steps"},
    "queue totals": {"step_ms", "until_ms", "steps"},
    "queue keys q": {"keys", "total", "limits"},
    "key set q k --weight 2": {"weight", "running", "rate"},
    "key hold q k 5m": {"seconds"},
    "queue bind q e": BINDING,
    "queue unbind q e": BINDING,
    "exchange create e": {"exchange", "type"},
    "exchange delete e --yes": {"exchange", "dry_run"},
    "exchange delete e --dry-run": {"exchange", "dry_run"},
    "exchange bind e s": EXCHANGE_BINDING,
    "exchange unbind e s": EXCHANGE_BINDING,
    "exchange list": {
        "vhost",
        "name",
        "kind",
        "durable",
        "auto_delete",
        "internal",
        "arguments",
        "policy",
    },
    "policy list": {"vhost", "name", "pattern", "apply_to", "priority", "settings"},
    "policy set p ^q max-length=1": POLICY_SET,
    "policy set p ^q max-length=1 --dry-run": POLICY_SET,
    "policy delete p --yes": {"policy", "dry_run"},
    "policy delete p --dry-run": {"policy", "dry_run"},
    "task revoke gone": {"removed", "marked", "dry_run"},
    "task revoke t --yes": {"removed", "marked", "dry_run"},
    "task revoke t --dry-run": {"removed", "marked", "dry_run"},
    "task forget t --yes": {"task_id", "dry_run"},
    "task forget t --dry-run": {"task_id", "dry_run"},
    "task history": {"runs", "next", "left", "gap"},
    "task failures": {
        "gap",
        "retries",
        "resolved",
        "tasks",
        "chord_bodies",
        "task",
        "cause",
        "error",
        "message",
        "count",
        "first_ms",
        "last_ms",
        "example_id",
        "folded",
    },
    "task stats": {
        *("since_ms", "now_ms", "step_ms", "total", "tasks", "steps", "tasks_without_steps"),
    },
    "task history-size": {
        "runs_since_ms",
        "failures_since_ms",
        "keep_ms",
        "bytes_max",
        "tasks",
        "bytes",
        "oldest_ms",
        "erasures_pending",
    },
    "task history-limits --keep 1d": {"keep_ms", "bytes_max", "dry_run"},
    "task retry --since 1h --dry-run": {
        *("sent", "already", "succeeded", "without_message", "without_queue", "lost", "names"),
        *("not_kept", "tasks", "since_ms", "until_ms", "dry_run", "unverified", "gap"),
        *("effects", "skipped_errbacks", "skipped_effects", "skipped_names", "skipped_lost"),
        *("incomplete", "still_kept", "awaiting_worker", "cleared", "dismissed", "canceled"),
    },
    "deploy mark v1": {"name", "at_ms"},
    "deploy list": {"name", "at_ms", "vhost", "note"},
    "worker gone": {
        *("worker", "host", "pid", "vhost", "session", "since_ms", "at_ms", "goodbye", "reason"),
        *("returned", "lost", "tasks", "went_back"),
    },
    "task stages t": {
        "is_canceled",
        "state",
        "sentence",
        "states",
        "stages",
        "errbacks",
        "failed_steps",
        "gaps",
        "tree",
    },
    "task story t": {
        *("id", "sentence", "now_ms", "task", "runs", "events", "parents", "before", "after"),
        *("children", "header", "group", "gaps", "remainder"),
    },
    "schedule list": {
        "now_ms",
        "schedulers",
        "entries",
        "scheduled",
        "scheduled_count",
        "gaps",
        "entries_count",
    },
    "cache stats": {"caches", "totals"},
    "cache show k --cache c": {
        "cache",
        "key",
        "shard",
        "node",
        "version",
        "size",
        "number",
        "ttl_ms",
        "owner",
        "shared",
        "sharers",
        "state",
        "state_ms",
        "waiting",
        "waiters",
    },
    "lock show l": {
        "vhost",
        "domain",
        "name",
        "shard",
        "mode",
        "limit",
        "held",
        "waiting",
        "holders",
        "waiters",
        "free_at_ms",
    },
    "message show q 7": {
        "key",
        "queue",
        "id",
        "state",
        "priority",
        "deliveries",
        "published_ms",
        "age_ms",
        "exchange",
        "routing_key",
        "bytes",
        "due_ms",
        "expires_ms",
        "holder",
        "token",
        "reason",
        "revoked",
        "running",
        "lost",
        "calls",
        "call_ids",
        "newest_arguments",
        "revoked_in_flight",
        "paused_in_flight",
        "moved",
        "held",
        "set_aside",
        "task",
        "task_id",
        "headers",
        "properties",
        "body",
        "body_bytes",
        "deaths",
        "timeline",
    },
    "cache delete k --cache c --yes": {"done", "dry_run"},
    "cache delete k --cache c --dry-run": {"done", "dry_run"},
    "cache flush --cache c --yes": {"matched", "cut", "done", "dry_run"},
    "cache flush --cache c --dry-run": {"matched", "cut", "done", "dry_run"},
    "session end 7 --yes": {"ended", "dry_run"},
    "session end 7 --dry-run": {"ended", "dry_run"},
    "user list": {"name", "grants", "passwords", "old_until_ms"},
    "user show u": {"name", "grants", "passwords", "old_until_ms"},
    "user delete u": {"user", "dry_run"},
    "user delete u --dry-run": {"user", "dry_run"},
}


class Cluster:
    """A fake client for which every operation succeeds."""

    address = SimpleNamespace(vhost="/")
    caches = SimpleNamespace(
        count=lambda cache, prefix: CacheView(cache=cache, keys=2),
        flush=lambda cache, prefix: 2,
        list=lambda: [CacheView(cache="c", keys=2)],
        homes=lambda: [DirectoryView()],
        show=lambda key, cache: CachedView(cache=cache, key=key, shard=1, node="n1", version=1),
    )
    results = SimpleNamespace(
        get=lambda key: None if key.startswith("raftmq-canceled-") else b"{}",
        get_many=lambda keys: [],
        delete=lambda key: True,
    )
    tasks = SimpleNamespace(
        _search_page=lambda *search: FoundTasks([], None),
        history=lambda wanted, **how: RunPage(runs=[], next=None),
        kept=lambda wanted, **how: [],
        runs=lambda wanted, **how: [],
        failures=lambda wanted, **how: [failure_of(FAILURE)],
        numbers=lambda since_ms, **how: aggregate_stats([], since_ms=0, now_ms=0, **how),
        size=HistorySize,
        gap=lambda wanted: None,
        keep=lambda **limits: None,
        mark_deploy=lambda name, **how: 1,
        deploys=lambda: [Deploy(name="v1", at_ms=1, vhost="/")],
        gone_workers=lambda: [GONE],
    )
    locks = SimpleNamespace(
        list=lambda *_, **how: LockPage(locks=[]), all=list, show=lambda *which: LOCK
    )

    def cache(self, name: str, **how: Any) -> Any:
        return SimpleNamespace(delete=lambda key: True, get=lambda key: None)

    def inspect(self, what: str, **filters: str) -> Any:
        if what == "status":
            return {"signs": {"no_room": ""}}
        if what == "allowance":
            return {}
        return [] if what == "bindings" else msgspec.to_builtins([SEEN[what]])

    def trace_tasks(self, ids: Iterable[str]) -> dict[str, list[Found]]:
        return {id: [Found("q", 7, "ready")] for id in ids}  # "gone" only awaits its final state

    def find_tasks(self, ids: Iterable[str]) -> dict[str, list[Found]]:
        return {id: [] if id == "gone" else [Found("q", 7, "ready")] for id in ids}

    def _find_linked(self, *search: Any) -> list[Any]:
        return []

    def paused_tasks(self) -> list[Any]:
        return []

    def browse(self, queue: str, *place: Any, **how: Any) -> Page:
        return Page([MESSAGE], None, 1)

    def revoke_tasks(self, ids: Iterable[str]) -> Revoked:
        return Revoked(1, 0)

    def message(self, queue: str, id: int, preview: int) -> MessageView:
        return MESSAGE

    def queue_history(self, *given: Any, **named: Any) -> QueueHistory:
        return QueueHistory(10_000, 0, [])

    def queue_keys(self, *which: Any, **how: Any) -> KeysView:
        return KeysView()

    def call(self, build: Any, timeout: None) -> Any:
        return [[], None]  # an empty task history search result

    def policies(self) -> list[Policy]:
        return [Policy("/", "p", "", "all", 0, {})]

    def users(self) -> list[UserView]:
        return [UserView(name="u", grants={"/": "app"}, passwords=1)]

    def declare_queue(self, name: str, **how: Any) -> QueueInfo:
        return QueueInfo(name, QUEUE.ready, QUEUE.consumers)

    def delete_queue(self, name: str, **how: Any) -> int:
        return QUEUE.ready

    def __getattr__(self, name: str) -> Any:
        return lambda *values, **how: None


ONLY_HTTP = {
    "task history": ListRuns(),
    "task story t": ShowTimeline("t"),
    "worker gone": ListGoneWorkers(),
}


@pytest.mark.parametrize(("words", "keys"), KEYS.items())
def test_json_output_keys_are_stable(
    words: str, keys: set[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(action_commands, "connected", lambda url: nullcontext(Cluster()))
    if words in ONLY_HTTP:
        told = msgspec.to_builtins(ONLY_HTTP[words].act(Cluster()))
    else:
        done = CliRunner().invoke(cli, [*words.split(), "--json"])
        assert done.exit_code == 0, done.output
        told = json.loads(done.output)
    assert set(told[0] if isinstance(told, list) else told) == keys


def test_every_action_has_expected_json_keys() -> None:
    # These need a real cluster; test_schedule_commands.py checks their keys.
    verbs = ("set", "show", "pause", "resume", "run", "delete", "overdue", "warnings", "forget")
    checked = {" ".join(w.split()[:2]) for w in KEYS} | {f"schedule {verb}" for verb in verbs}
    checked |= {"task pause", "task resume", "task paused", "task discard"}  # test_task_pauses.py
    checked |= {"task stack", "task terminate"}  # test_hung_tasks.py
    of_worker = ("show", "stop-queue", "resume-queue", "resize", "shutdown")
    checked |= {f"worker {verb}" for verb in of_worker}  # test_worker_control.py
    checked |= {"task workflows"}  # test_workflows.py
    checked |= {"key purge", "key stats"}  # test_tenants.py
    checked |= {"task list", "task counts"}  # test_task_list.py
    checked |= {"warning mute", "warning unmute", "warning muted"}  # test_mutes.py
    checked |= {"cluster resume"}  # test_paused_restore.py
    checked |= {"task purge-results"}  # test_full_store.py
    checked |= {"task status"}  # test_workflow_commands.py
    checked |= {"task dismiss"}  # test_dismiss.py
    checked |= {"cluster unwatch-backups"}  # test_backup_record.py
    checked |= {"task erase"}  # test_erasure.py
    checked |= {f"webhook {verb}" for verb in ("set", "show", "test", "remove")}  # test_webhooks.py
    assert {action.command for action in CLIENT_ACTIONS} == checked
