"""Tests the warnings about limits on things that accumulate, from measurement to text."""

from collections.abc import Callable
from functools import partial
from itertools import count, product

import pytest
from msgspec.structs import replace

from broker import protocol as p
from broker.errors import Refused
from broker.health import Finding, run_health_checks
from broker.health.observations import observe
from broker.server import limit_usage as shard_usage
from broker.services.cache import schedule_usage
from broker.services.history.eraser import Eraser
from broker.services.queues import limit_usage
from broker.services.queues.unique import unique_queue
from broker.wire.cache import ENTRIES_CACHE
from broker.wire.limit_usage import LimitUsage
from broker.wire.locks import Mode
from broker.wire.mutes import Mute
from broker.wire.status import Signs
from broker.wire.tasks import DAY_MS
from broker.wire.unique import UNIQUE
from tests.broker.health.samples import HEALTHY, QUEUE
from tests.broker.services.history.task_cluster import TaskCluster
from tests.broker.three_nodes import ThreeNodes, hello


class Node(ThreeNodes):
    """A single node with one client and the queue "q"."""

    def __init__(self, arguments: dict | None = None, **settings: int) -> None:
        super().__init__(nodes=["n1"], **settings)
        self.seqs = count(1)
        self.send(hello())
        self.do(p.DeclareQueue, "q", arguments=arguments)

    def do(self, operation, *arguments, **named) -> None:
        told = self.send(operation(next(self.seqs), *arguments, **named))
        for each in told:
            if isinstance(each, p.RefusedAnswer):
                raise Refused(each.text, each.code)

    def limit(self, **limits: int) -> None:
        assert not self.engines["n1"].change_limits(limits)
        self.run(25)

    def publish(self, queue: str = "q", headers: dict | None = None, **options: object) -> None:
        content = p.encode_content(p.Content({}, headers or {}, b"x" * 100))
        self.do(p.Publish, "", queue, True, 0, options or None, content)

    def warnings(self, check: str = "LimitNear") -> list[Finding]:
        self.run(25)
        found = run_health_checks(self.engines["n1"].status())
        return [each for each in found if each.name.endswith(check)]

    def warning_at_eight(self, add: Callable[[int], None], first: int = 0) -> str:
        """Fill a limit of 10 with `add`, and return the warning that only the eighth causes."""
        for number in range(first, 7):
            add(number)
        assert not self.warnings()
        add(7)
        (warning,) = self.warnings()
        return warning.text

    def fill(self, add: Callable[[int], None], first: int = 0) -> str:
        """Like `warning_at_eight`, but continue until the eleventh is rejected."""
        text = self.warning_at_eight(add, first)
        add(8)
        add(9)
        with pytest.raises(Refused, match=r"limit|_max"):
            add(10)
        assert self.warnings()
        return text


def test_fairness_keys_warn_until_they_are_gone(monkeypatch) -> None:
    monkeypatch.setattr(limit_usage, "KEYS_PER_QUEUE_MAX", 10)
    node = Node()
    assert node.warning_at_eight(lambda n: node.publish(headers={"x-key": str(n)})) == (
        "There are 8 fairness keys in queue 'q'; the limit is 10. At the limit, tasks with a new "
        "key are rejected. Use fewer keys or more queues."
    )
    node.do(p.PurgeQueue, "q")
    assert not node.warnings()


def test_deduplication_ids_warn_until_they_expire() -> None:
    node = Node()
    node.limit(dedup_ids_per_queue_max=10)
    text = node.warning_at_eight(lambda n: node.publish(dedup_id=str(n), dedup_ms=60_000))
    assert "8 deduplication IDs in queue 'q'; the limit (dedup_ids_per_queue_max) is 10." in text
    node.clocks["n1"] = 60_000
    assert not node.warnings()


def test_scheduled_messages_count_toward_queue_limit() -> None:
    node = Node()
    node.limit(ready_per_queue_max=10)
    text = node.warning_at_eight(lambda n: node.publish(not_before_ms=n * DAY_MS))
    assert "(ready_per_queue_max) is 10." in text


@pytest.mark.parametrize(("limit", "value"), [("max-length", 10), ("max-length-bytes", 1050)])
def test_length_limit_warns_until_purge(limit: str, value: int) -> None:
    node = Node({f"x-{limit}": value})
    assert f"({limit}) is {value:,}." in node.warning_at_eight(lambda _: node.publish())
    node.do(p.PurgeQueue, "q")
    assert not node.warnings()


def test_exclusive_queue_warns_before_it_drops_messages() -> None:
    node = Node(volatile_messages_max=10)
    node.do(p.DeclareQueue, "own", durable=False, exclusive=True)
    text = node.warning_at_eight(lambda _: node.publish("own"))
    assert "queue 'own'; the limit (volatile_messages_max)" in text


@pytest.mark.parametrize(
    ("limit", "add", "text"),
    [
        ("queues_max", lambda node, n: node.do(p.DeclareQueue, "q" + "x" * n), "8 queues;"),
        (
            "exchanges_max",
            lambda node, n: node.do(p.DeclareExchange, f"e{n}", "direct"),
            "8 exchanges;",
        ),
        (
            "bindings_max",
            lambda node, n: node.do(p.BindQueue, "q", "amq.direct", str(n)),
            "8 bindings;",
        ),
        (
            "consumers_per_session_max",
            lambda node, n: node.do(p.Consume, n, "q", 1),
            "8 consumers in session ",
        ),
    ],
)
def test_cluster_limit_warns_until_it_is_raised(limit: str, add, text: str) -> None:
    node = Node()
    node.limit(**{limit: 10})
    warning = node.warning_at_eight(lambda n: add(node, n))
    assert text in warning and f"({limit}) is 10." in warning
    node.limit(**{limit: 11})
    assert not node.warnings()


def test_paused_task_names_warn_until_one_is_resumed(monkeypatch) -> None:
    monkeypatch.setattr(shard_usage, "PAUSES_PER_VHOST_MAX", 10)
    node = Node()
    text = node.warning_at_eight(lambda n: node.do(p.PauseTask, str(n)))
    assert "8 paused task names in virtual host '/'; the limit is 10." in text
    node.do(p.PauseTask, "0", False, "1/s")
    assert not node.warnings()


def test_awaited_results_warn_until_session_ends() -> None:
    node = Node(watched_per_session_max=10)
    text = node.warning_at_eight(lambda n: node.do(p.WatchResults, (str(n),)))
    assert "on node n1; the limit (watched_per_session_max) is 10." in text
    node.send(p.Goodbye())
    assert not node.warnings()


def test_locks_warn_until_they_are_released() -> None:
    node = Node()
    node.limit(locks_per_shard_max=10)
    node.do(p.OpenLease, "", 1, 60_000)
    text = node.fill(lambda n: node.do(p.AcquireLock, "", 1, str(n), Mode.EXCLUSIVE, 0, 1, -1))
    assert "8 locks in shard 1; the limit (locks_per_shard_max)" in text
    node.do(p.CloseLease, "", 1)
    assert not node.warnings()


@pytest.mark.parametrize(
    ("limit", "first"), [("lock_waiters_per_shard_max", 0), ("locks_per_shard_max", 1)]
)
def test_lock_waiters_warn_until_they_leave(limit: str, first: int) -> None:
    node = Node()
    node.limit(**{limit: 10})
    node.do(p.OpenLease, "", 1, 60_000)

    def acquire(number: int) -> None:
        node.do(p.AcquireLock, "", 1, "l", Mode.EXCLUSIVE, 0, 1 + number, -1)

    acquire(99)
    assert f"({limit}) is 10." in node.fill(acquire, first)
    node.do(p.CloseLease, "", 1)
    assert not node.warnings()


def test_leases_warn_only_while_they_hold_locks() -> None:
    node = Node()
    node.limit(leases_per_session_max=10)

    def acquire(number: int) -> None:
        node.do(p.OpenLease, "", 1 + number, 60_000)
        node.do(p.AcquireLock, "", 1 + number, str(number), Mode.EXCLUSIVE, 0, 1, -1)

    assert "8 lock leases in session " in node.fill(acquire)
    for name in "012":
        node.do(p.ReleaseLock, "", name, 1, 0)
    assert not node.warnings()


def test_cached_keys_warn_until_they_expire() -> None:
    node = Node()
    node.limit(cache_keys_per_shard_max=10)
    text = node.fill(lambda n: node.do(p.PutCached, "c", str(n), b"x", 60_000))
    assert "8 cached keys in shard 1; the limit (cache_keys_per_shard_max)" in text
    node.clocks["n1"] = 60_000
    node.run(25)
    assert not node.warnings()


def test_caching_sessions_warn_before_one_is_rejected() -> None:
    cluster = TaskCluster(nodes=["n1"])
    engine = cluster.engines["n1"]
    engine.change_limits({"cache_sessions_per_shard_max": 5})
    for joined in range(1, 6):
        cluster.worker(queues=()).call(lambda seq: p.JoinCache(seq, 1, 10_000))
        cluster.run(25)
        texts = " ".join(each.text for each in run_health_checks(engine.status()))
        assert (f"{joined} caching sessions in shard 1" in texts) == (joined >= 4)
    with pytest.raises(Refused, match="cache_sessions_per_shard_max"):
        cluster.worker(queues=()).call(lambda seq: p.JoinCache(seq, 1, 10_000))


def test_erasures_warn_until_they_finish(monkeypatch) -> None:
    node = Node()

    def erase_ten(_: int) -> None:
        for _ in range(10):
            node.do(p.EraseRuns, ((1, 1),), ((1, "pay", 1),))

    with monkeypatch.context() as patch:
        patch.setattr(Eraser, "has_work", False)
        assert "80 unfinished erasures in shard 1; the limit is 100." in node.fill(erase_ten)
    node.run(100)
    assert not node.warnings()


@pytest.mark.parametrize(
    ("constant", "ids", "text"),
    [("CALLS_PER_COPY_MAX", "", "8 waiting calls of one"), ("JOINED_MAX", "ab", "8 joined calls")],
)
def test_unique_calls_warn_until_purge(monkeypatch, constant: str, ids: str, text: str) -> None:
    for module in (limit_usage, unique_queue):
        monkeypatch.setattr(module, constant, 10)
    node = Node()

    def call(number: int) -> None:
        id = ids[number % 2] if ids else "a"
        node.publish(headers={"task": "t", "id": str(number), UNIQUE: id}, key=2 * number)

    for number in range(len(ids)):  # the first call with each ID joins no other
        call(100 + number)
    assert text in node.warning_at_eight(call)
    for number in range(8, 12):
        call(number)
    assert node.warnings()[0].text.startswith("There are 10 ")
    node.do(p.PurgeQueue, "q")
    assert not node.warnings()


def test_stored_schedule_warns_until_it_shrinks() -> None:
    node = Node(cache_value_bytes_max=10_000)
    for cache, number in product("az", range(100)):
        node.do(p.PutCached, cache, str(number), b"x" * 9000)
    node.do(p.PutCached, ENTRIES_CACHE, "app/0", 5)
    text = node.fill(lambda n: node.do(p.PutCached, ENTRIES_CACHE, "app/1", b"x" * 1000 * (n + 1)))
    assert "8,000 bytes of stored schedule entries in one cached value of virtual host '/'" in text
    node.do(p.PutCached, ENTRIES_CACHE, "app/1", b"{}")
    assert not node.warnings()


def test_schedule_values_are_read_once_and_in_steps(monkeypatch) -> None:
    monkeypatch.setattr(schedule_usage, "BYTES_PER_STEP", 1)
    cluster = TaskCluster(nodes=["n1"])
    for size, vhost in enumerate(("a", "ab", "b"), start=1):
        worker = cluster.worker(queues=(), vhost=vhost)
        for cache in ("a", ENTRIES_CACHE, "z"):
            worker.call(partial(p.PutCached, cache=cache, key="app/0", value=b"x" * size))
    meter, shard = schedule_usage.ScheduleMeter(), cluster.leader_replica(1)
    assert [meter.step(shard) for _ in range(4)] == [(1, "a"), (2, "ab"), (3, "b"), (3, "b")]
    worker.call(partial(p.PutCached, cache=ENTRIES_CACHE, key="app/0", value=b"x" * 9))
    assert meter.step(shard) == (9, "b")


def test_busy_shards_are_measured_in_turn(monkeypatch) -> None:
    monkeypatch.setattr(shard_usage, "SESSIONS_PER_STEP", 1)
    node = Node(consumers_per_session_max=1)
    node.do(p.Consume, 1, "q", 1)
    meter, measured = shard_usage.LimitMeter(node.engines["n1"]._cluster), []
    for _ in range(2):
        meter.measure()
        measured.append("consumers_per_session_max" in {each.limit for each in meter.highest()})
    assert measured == [False, True]


def test_failed_queue_warns_only_while_it_grows_without_limit() -> None:
    node, check = Node(), "FailedTasksGrow"
    node.do(p.DeclareQueue, "celery.failed")
    for _ in range(99):
        node.publish("celery.failed")
    assert not node.warnings(check)
    node.publish("celery.failed")
    assert "100 failed tasks in queue 'celery.failed'" in node.warnings(check)[0].text
    node.clocks["n1"] = DAY_MS
    assert not node.warnings(check)
    node.publish("celery.failed")
    assert "including 1 from the last day" in node.warnings(check)[0].text
    node.do(p.SetPolicy, "failed", "^celery", "queues", 0, {"message-ttl": DAY_MS})
    assert not node.warnings(check)


def test_queues_share_a_warning_and_are_muted_singly() -> None:
    queues = [
        replace(QUEUE, name=f"q{used}", near_limits=[LimitUsage("max-length", used, 100)])
        for used in range(80, 90)
    ]
    mute = Mute(check="RaftMQQueueLimitNear", vhost="/", queue="q89", until_ms=1)
    (warning,) = run_health_checks(replace(HEALTHY, queues=queues, mutes=[mute]))
    assert warning.text.startswith("There are 88 ready messages in queue 'q88';")
    assert warning.text.endswith("queues 'q87', 'q86', 'q85' and 5 more.")


def test_webhook_reports_each_limit_of_any_node() -> None:
    near = [LimitUsage("users", 800, 1000), LimitUsage("nodes", 3, 64)]
    signs = {"n1": Signs(limits=near), "n2": Signs(limits=[LimitUsage("http_locks", 9, 10)])}
    found = observe(HEALTHY, signs, 1, {}).warnings
    limits = {key.subject for key in found if key.check == "RaftMQLimitNear"}
    assert limits == {"users", "http_locks"}
