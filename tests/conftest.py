"""Shared test configuration: Hypothesis profiles, warm process starts and test ordering."""

import gc
import logging
import os
import signal
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings

from tests.support.directory_cleanup import DirectoryCleanup
from tests.support.file_times import FileTimes
from tests.support.host import usable_cores, use_fixed_readings
from tests.support.warm_start import Starter

# Hypothesis has no deadline, because pytest-timeout already catches a test that hangs. Every run
# generates the same examples, unless `--hypothesis-profile explore` asks for new ones.
settings.register_profile(
    "explore",
    deadline=None,
    derandomize=False,
    suppress_health_check=[HealthCheck.too_slow],
    print_blob=True,
)
settings.register_profile("repeatable", settings.get_profile("explore"), derandomize=True)
settings.load_profile("repeatable")

Starter.warm = True

# Show the values of failed assertions in these helpers too. The simulations would run slower.
pytest.register_assert_rewrite(
    *("tests.browser", "tests.end_to_end", "tests.kombu_transport", "tests.upgrade"),
    *(
        "tests.broker.backup",
        "tests.broker.core.cluster",
        "tests.broker.services.history",
        "tests.support.commands",
    ),
)

# Collection and the simulations allocate many short-lived objects.
gc.set_threshold(50_000)

# The tests start hundreds of Python processes. Without cached bytecode, each would recompile
# everything that it imports.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False

# A shell's background job ignores SIGINT, and the processes that tests start would inherit that.
signal.signal(signal.SIGINT, signal.default_int_handler)

# `raftmq backup` lowers its priority permanently. Called in this process, it would starve all later
# tests and the nodes that they start.
os.nice = lambda _: os.getpriority(os.PRIO_PROCESS, 0)


@pytest.fixture(autouse=True)
def log_settings() -> Iterator[None]:
    """Restore the root logger, which an in-process Celery worker reconfigures."""
    root = logging.getLogger()
    level, handlers = root.level, root.handlers[:]
    yield
    root.setLevel(level)
    root.handlers[:] = handlers


@pytest.fixture(autouse=True)
def worker_globals() -> Iterator[None]:
    """Undo the global effects of a Celery worker that a test creates in this process.

    A worker forbids `get()` and remembers revoked task ids, which another test may reuse.
    """
    yield
    if (state := sys.modules.get("celery._state")) is not None:
        state._set_task_join_will_block(False)
    if (state := sys.modules.get("celery.worker.state")) is not None:
        state.revoked.clear()
    module = sys.modules.get("kombu_transport.runtime.shared_memory")
    if module is not None and module.current is not None:
        module.current.revoked[: module.REVOKED_BYTES] = bytes(module.REVOKED_BYTES)


@pytest.fixture(autouse=True)
def turned_off_features() -> Iterator[None]:
    """Keep a later test's in-process worker from reporting them."""
    yield
    if (module := sys.modules.get("kombu_transport.turned_off")) is not None:
        module._causes.clear()


@pytest.fixture(autouse=True)
def known_outages() -> Iterator[None]:
    """Stop probing a test's clusters, whose ports another test may get."""
    yield
    if (outages := sys.modules.get("kombu_transport.outages")) is not None:
        outages.known.clear()


def pytest_configure(config: pytest.Config) -> None:
    use_fixed_readings(Path(config.option.basetemp or "."))
    config.pluginmanager.register(DirectoryCleanup())
    # Removed, because the processes of xdist and the pytest runs of tests must not record too.
    if path := os.environ.pop("TEST_TIMES", ""):
        config.pluginmanager.register(FileTimes(Path(path), getattr(config.option, "suite", "")))


def pytest_xdist_auto_num_workers(config: pytest.Config) -> int:
    """Return the worker count for `-n auto`: two per usable core, or three for the slow tests.

    Many tests wait for real processes, so one worker cannot keep a core busy. More would starve the
    nodes and Celery workers that the tests start.
    """
    is_slow = getattr(config.option, "suite", "") == "integration"
    return max(1, round((3 if is_slow else 2) * usable_cores()))


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Interleave CPU-bound test files with those that wait for processes, to keep cores busy.

    Every two waiting files are followed by one CPU-bound file, simulations first. Files with the
    most waiting tests start first, so that none of them is left until the end.
    """
    waiting = Counter(item.path for item in items if _waits(item))
    tests = Counter(item.path for item in items if item.path not in waiting)
    others = sorted(tests, key=lambda path: ("simulation" not in path.parts, -tests[path]))
    place = {path: 2 * number for number, (path, _) in enumerate(waiting.most_common())}
    place |= {path: 4 * number + 3 for number, path in enumerate(others)}
    items.sort(key=lambda item: place[item.path])


def pytest_collection_finish() -> None:
    """Exclude the collected tests and their modules from garbage collection.

    A full collection of these objects suspends all threads, including those of the clients and
    servers that a test runs in this process.
    """
    gc.collect()
    gc.freeze()


def _waits(item: pytest.Item) -> bool:
    """Return whether a test mostly waits for real processes; `long` tests are CPU-bound."""
    if item.get_closest_marker("long"):
        return False
    nodes = {"single", "triple"}.intersection(getattr(item, "fixturenames", ()))
    return bool(nodes or item.get_closest_marker("slow"))
