"""What mutants are shown to, from the cheapest to the dearest."""

from __future__ import annotations

import contextlib
import io

import pytest

from tests.broker.locks.lock_walk import LockWalk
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
"""Steps of a group, each of one node, before it is healed."""

CHAOS_MS = 12_000.0


STEP_TESTS = ("scripts", "steps", "floor", "during_writes")


class _First:
    """A plugin that remembers which test failed first."""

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
"""The golden scripts and the single steps, for what a group of such nodes cannot show, or shows
to one seed of many thousands."""

MACHINES = Judge("machines", lambda seed: _run_tests("tests/broker/shard/test_scripts.py"), seeds=1)
"""The machines' golden scripts and properties, for what the broker around them never lets in."""

TRANSFERS = Judge(
    "transfers",
    lambda seed: _run_tests(
        "tests/broker/queues/test_transfers.py", "tests/broker/cluster/test_time_entries.py"
    ),
    seeds=1,
)
"""Three engines whose leaders die between the steps of a transfer, and whose clock runs."""

QUESTIONS = Judge(
    "questions",
    lambda seed: _run_tests(
        "tests/broker/sessions/test_queries.py", "tests/broker/queues/test_browsing.py"
    ),
    seeds=1,
)
"""Three engines that are asked what is in queues, while leaders die and frames are lost."""

GRACES = Judge("graces", lambda seed: _run_tests("tests/broker/sessions/test_crowds.py"), seeds=1)
"""Three engines whose clients come in crowds, or just when their grace ends."""

TASK_ENDS = Judge(
    "task ends",
    lambda seed: _run_tests("tests/kombu_transport/lifecycle/test_embedded_worker.py"),
    seeds=1,
)
"""A worker of Celery in this process, at a real node."""

UNENDED = Judge("unended", lambda seed: _run_tests("tests/broker/queues/test_unended.py"), seeds=1)
"""Three engines whose tasks are purged, merged and so on."""

COUNTS = Judge("counts", lambda seed: _run_tests("tests/broker/tasks/test_machine.py"), seeds=1)
"""The history and the numbers of one shard, with its checkpoints."""

LEASE_TESTS = ("test_leases", "test_news", "test_lease_storm")

LEASES = Judge(
    "leases",
    lambda seed: _run_tests(*(f"tests/broker/locks/{name}.py" for name in LEASE_TESTS)),
    seeds=1,
)
"""Three engines on clocks that run wrong, whose leaders change while clients renew leases."""

LOCK_WALKS = Judge("lock walks", lambda seed: LockWalk(seed).run(300), seeds=100)
"""One shard's locks, where all want what others have, beside a second implementation."""

COPIES = Judge(
    "copies",
    lambda seed: _run_tests(
        "tests/broker/client/cache/test_coherence.py", "tests/broker/cache/test_service.py"
    ),
    seeds=1,
)
"""The state of a client whose node is a test, and nodes whose clients are: for what needs a leader
that is deposed for longer than a lease and does not hear of it, which chance seldom has."""

STORE = Judge("store", lambda seed: _run_tests("tests/raftlog/store/test_store.py"), seeds=1)
"""The store's own tests, in which what is on disk gets damaged."""

TWINS = Judge("twins", lambda seed: _run_tests("tests/raftlog/store/test_model.py"), seeds=1)
"""The store on disk beside the one in memory."""

JOURNAL = Judge(
    "journal",
    lambda seed: _run_tests(
        "tests/raftlog/store/test_journal_record.py", "tests/raftlog/store/test_journal.py"
    ),
    seeds=1,
)
"""The store's tests in which power fails, and in which the journal is damaged."""

GROUP = Judge("group", lambda seed: network.run(seed, CALLS), seeds=2000)
"""One Raft group in a bad network, some 100 ms a seed."""

RAFT = Judge("raft", lambda seed: LEVELS["raft"].run(seed), seeds=300)
"""One Raft group in virtual time, in place of GROUP when asked for: who is caught there too?"""

CLUSTER = Judge("cluster", lambda seed: scenario.run(seed, CHAOS_MS), seeds=100)
"""The whole cluster with its clients, some seconds a seed."""

FANOUT = Judge("fanout", lambda seed: fanout.run(seed, CHAOS_MS), seeds=100)
"""The same with messages for queues on all shards, from clients that change their nodes."""

RULES = Judge("rules", lambda seed: rules.run(seed, CHAOS_MS), seeds=40)
"""The same with all rules of queues and results in use."""

KEY_TESTS = Judge(
    "key tests",
    lambda seed: _run_tests("tests/broker/queues/keys", "--hypothesis-seed", str(seed)),
    seeds=3,
)
"""One queue with keys beside a naive model of it, and beside its other rules."""

KEYS = Judge("keys", lambda seed: keys.run(seed, CHAOS_MS), seeds=40)
"""The whole cluster with keys and limits, whose runs are counted as an API would count them."""

LOCKS = Judge("locks", lambda seed: locks.run(seed, CHAOS_MS), seeds=40)
"""The same with clients that take locks, a ledger of these, and a judge of what clients saw."""

CACHE = Judge("cache", lambda seed: cache.run(seed, CHAOS_MS), seeds=40)
"""The same with clients that use caches, beside what really stands there at each moment."""
