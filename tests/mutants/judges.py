"""Judges: the tests and simulations that must detect mutants, from cheapest to most expensive."""

import contextlib
import io

import pytest

from tests.broker.services.locks.lock_walk import LockWalk
from tests.mutants.mutant import Judge
from tests.raftlog import network
from tests.simulation import fanout, scenario
from tests.simulation.cache import scenario as cache
from tests.simulation.keys import scenario as keys
from tests.simulation.levels import LEVELS
from tests.simulation.locks import scenario as locks
from tests.simulation.rules import scenario as rules
from tests.simulation.violation import Violation

CALLS = 4000
"""Number of single-node steps that a Raft group runs before it is healed."""

CHAOS_MS = 12_000.0


STEP_TESTS = ("scripts", "steps", "floor", "during_writes")


class _First:
    """Pytest plugin that records the first failing test."""

    def __init__(self) -> None:
        self.failed = ""

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed and not self.failed:
            self.failed = report.nodeid


def _run_tests(*paths: str) -> None:
    first = _First()
    with contextlib.redirect_stdout(io.StringIO()) as said:
        code = pytest.main(
            ["-q", "-x", "-m", "not long", "-p", "no:cacheprovider", *paths], [first]
        )
    if code:
        raise Violation(first.failed or f"pytest, exit code {code}", said.getvalue())


STEPS = Judge(
    "steps",
    lambda seed: _run_tests(*(f"tests/raftlog/test_{name}.py" for name in STEP_TESTS)),
    seeds=1,
)
"""Raft golden scripts and step tests, for bugs that a simulated group rarely or never exposes."""

MACHINES = Judge(
    "machines", lambda seed: _run_tests("tests/broker/core/shard/test_scripts.py"), seeds=1
)
"""State machine scripts and property tests, for inputs that the broker never produces."""

TRANSFERS = Judge(
    "transfers",
    lambda seed: _run_tests(
        "tests/broker/services/queues/test_transfers.py",
        "tests/broker/core/cluster/test_time_entries.py",
    ),
    seeds=1,
)
"""Three-engine tests of time-based entries and of leader failures during a transfer."""

QUESTIONS = Judge(
    "questions",
    lambda seed: _run_tests(
        "tests/broker/core/sessions/test_queries.py",
        "tests/broker/core/sessions/test_searches.py",
        "tests/broker/services/queues/test_browsing.py",
        "tests/broker/services/queues/test_task_lookup.py",
        "tests/broker/services/queues/test_task_keys.py",
        "tests/broker/services/queues/test_linked.py",
    ),
    seeds=1,
)
"""Three-engine tests that query queues while leaders fail and frames are lost."""

GRACES = Judge(
    "graces",
    lambda seed: _run_tests("tests/broker/core/sessions/test_reconnect_storms.py"),
    seeds=1,
)
"""Three-engine tests of reconnect storms and of clients that return as the grace period ends."""

EARLY_RESPONSES = Judge(
    "early responses",
    lambda seed: _run_tests("tests/broker/core/sessions/test_early_responses.py"),
    seeds=1,
)
"""Three-engine tests in which a response reaches a client's new node before its retry does."""

TASK_ENDS = Judge(
    "task ends",
    lambda seed: _run_tests("tests/kombu_transport/lifecycle/test_embedded_worker.py"),
    seeds=1,
)
"""Tests that run an in-process Celery worker against a real node."""

LATE_ACKS = Judge(
    "late acks",
    lambda _: _run_tests(
        "tests/kombu_transport/results/test_late_acknowledgment.py", "-k", "embedded"
    ),
    seeds=1,
)
"""An in-process Celery worker whose result writes are stalled."""

RESUMABLE_TESTS = Judge(
    "resumable tests",
    lambda _: _run_tests(
        "tests/kombu_transport/worker/deploys/test_time_budget.py",
        "tests/kombu_transport/app/test_resumable_sqlalchemy.py",
        "tests/kombu_transport/app/test_resumable_decorator.py",
    ),
    seeds=1,
)
"""Tests of resumable tasks that run eagerly."""

CHECKPOINT_ERASURE = Judge(
    "checkpoint erasure",
    lambda _: _run_tests("tests/kombu_transport/app/test_resumable.py", "-k", "erasure"),
    seeds=1,
)
"""Tests that erase the checkpoints of a real worker."""

UNENDED = Judge(
    "unended",
    lambda seed: _run_tests("tests/broker/services/queues/test_pending_finalizations.py"),
    seeds=1,
)
"""Three-engine tests of the finalization of purged, merged and other removed tasks."""

RUN_ORDERS = Judge(
    "run orders",
    lambda _: _run_tests(
        "tests/kombu_transport/worker/test_run_orders.py",
        "tests/kombu_transport/worker/test_run_states.py",
    ),
    seeds=1,
)
"""Every order of the events of one delivery in a worker."""

COUNTS = Judge(
    "counts", lambda seed: _run_tests("tests/broker/services/history/test_machine.py"), seeds=1
)
"""Tests of one shard's task history and statistics, including checkpoints."""

RETENTION = Judge(
    "retention", lambda seed: _run_tests("tests/broker/services/history/test_retention.py"), seeds=1
)
"""Three-engine tests of a full task history, in which failures outlive successes."""

LEASE_TESTS = ("test_leases", "test_news", "test_lease_storm")

LEASES = Judge(
    "leases",
    lambda seed: _run_tests(*(f"tests/broker/services/locks/{name}.py" for name in LEASE_TESTS)),
    seeds=1,
)
"""Three-engine tests of lease renewal under clock drift and leader changes."""

LOCK_REQUESTS = Judge(
    "lock requests", lambda seed: _run_tests("tests/broker/client/locks/test_requests.py"), seeds=1
)
"""Lock client tests with a scripted node, for timings that random faults rarely produce."""

LOCK_WALKS = Judge("lock walks", lambda seed: LockWalk(seed).run(300), seeds=100)
"""Random walks over one shard's contended locks, compared with a reference implementation."""

COPIES = Judge(
    "copies",
    lambda seed: _run_tests(
        "tests/broker/client/cache/test_coherence.py", "tests/broker/services/cache/test_service.py"
    ),
    seeds=1,
)
"""Cache tests with a scripted node or scripted clients.

They cover a leader that is unaware of being deposed for longer than a lease, which random faults
rarely produce.
"""

STORE = Judge("store", lambda seed: _run_tests("tests/raftlog/store/test_store.py"), seeds=1)
"""Store tests that corrupt the data on disk."""

TWINS = Judge("twins", lambda seed: _run_tests("tests/raftlog/store/test_model.py"), seeds=1)
"""Tests that compare the on-disk store with the in-memory one."""

JOURNAL = Judge(
    "journal",
    lambda seed: _run_tests(
        "tests/raftlog/store/test_journal_record.py", "tests/raftlog/store/test_journal.py"
    ),
    seeds=1,
)
"""Store tests that simulate power loss and journal corruption."""

GROUP = Judge("group", lambda seed: network.run(seed, CALLS), seeds=2000)
"""One Raft group on an unreliable network; about 100 ms per seed."""

RAFT = Judge("raft", lambda seed: LEVELS["raft"].run(seed), seeds=300)
"""One Raft group in virtual time. `--raft` uses it instead of `GROUP` to compare their coverage."""

CLUSTER = Judge("cluster", lambda seed: scenario.run(seed, CHAOS_MS), seeds=100)
"""Simulation of the whole cluster with its clients; a few seconds per seed."""

REPAIR = Judge("repair", lambda _: _run_tests("tests/simulation/repair"), seeds=1)
"""Cluster simulation with faults of data directories, on fixed schedules."""

FULL_NODES = Judge(
    "full nodes", lambda _: _run_tests("tests/simulation/repair", "-k", "full_node"), seeds=1
)
"""The schedules of `REPAIR` that fill a disk or memory."""

STANDING_ASIDE = Judge(
    "standing aside",
    lambda _: _run_tests(
        "tests/broker/core/cluster/test_standing_aside.py", "-k", "evict or forgotten"
    ),
    seeds=1,
)
"""Engine tests of full nodes with results and forks, which the repair simulation lacks."""

STAND_INS = Judge(
    "stand-ins", lambda _: _run_tests("tests/broker/core/cluster/test_stand_ins.py"), seeds=1
)
"""Engine tests of which spares replace an absent node, and when."""

REPLICA_MOVES = Judge(
    "replica moves",
    lambda _: _run_tests(
        "tests/broker/core/cluster/test_completed_moves.py",
        "tests/broker/core/cluster/test_replica_count.py",
    ),
    seeds=1,
)
"""Engine tests in which nodes fail while the voters of a shard change."""

CLONES = Judge("clones", lambda _: _run_tests("tests/broker/core/cluster/test_clones.py"), seeds=1)
"""Three-engine tests of a second process with a node's identity."""

STAGING = Judge("staging", lambda _: _run_tests("tests/simulation/repair/test_clones.py"), seeds=1)
"""Cluster simulation with cloned and moved nodes, on fixed schedules."""

OLD_DISKS = Judge(
    "old disks", lambda _: _run_tests("tests/broker/core/cluster/test_old_disks.py"), seeds=1
)
"""Three-engine tests of forks, which need more concurrent faults than the simulation allows."""

FANOUT = Judge("fanout", lambda seed: fanout.run(seed, CHAOS_MS), seeds=100)
"""Cluster simulation with fanout to all shards from clients that switch nodes."""

RULES = Judge("rules", lambda seed: rules.run(seed, CHAOS_MS), seeds=40)
"""Cluster simulation that uses all queue features and the result store."""

KEY_TESTS = Judge(
    "key tests",
    lambda seed: _run_tests(
        "tests/broker/services/queues/fairness", "--hypothesis-seed", str(seed)
    ),
    seeds=3,
)
"""Tests of a queue with fairness keys, against a naive model and with other queue features."""

KEYS = Judge("keys", lambda seed: keys.run(seed, CHAOS_MS), seeds=40)
"""Cluster simulation with fairness keys, which checks limits as an external API would see them."""

UNIQUE_TESTS = Judge(
    "unique tests",
    lambda seed: _run_tests("tests/broker/services/queues/unique", "--hypothesis-seed", str(seed)),
    seeds=3,
)
"""Tests of unique tasks, against a naive model and with other queue features."""

UNIQUE = Judge("unique", lambda seed: LEVELS["unique"].run(seed, CHAOS_MS), seeds=40)
"""Cluster simulation with unique tasks, which checks that every call is followed by a run."""

SET_ASIDE_TESTS = Judge(
    "set-aside tests", lambda _: _run_tests("tests/broker/services/queues/set_aside"), seeds=1
)
"""Tests of paused and declined tasks, alone and with other queue features."""

WEBHOOK_TESTS = Judge(
    "webhook tests", lambda _: _run_tests("tests/broker/health/test_announcements.py"), seeds=1
)
"""Tests of which warnings the webhook is sent."""

SET_ASIDE = Judge("set-aside", lambda seed: LEVELS["set-aside"].run(seed, CHAOS_MS), seeds=40)
"""Cluster simulation with two code versions and a task that is paused and resumed."""

LOCKS = Judge("locks", lambda seed: locks.run(seed, CHAOS_MS), seeds=40)
"""Cluster simulation with locks, which checks both the log and the clients' observations."""

CACHE = Judge("cache", lambda seed: cache.run(seed, CHAOS_MS), seeds=40)
"""Cluster simulation with caches, which checks every read against the true value."""
