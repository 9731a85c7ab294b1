"""Tests of the dogpile.cache backend: dogpile's own suites, and regions in two processes."""

import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, ClassVar

import pytest
from dogpile.cache import CacheRegion, make_region
from dogpile.cache.api import NO_VALUE, CacheMutex
from dogpile.testing.fixtures import (
    _GenericBackendFixture,
    _GenericBackendTestSuite,
    _GenericMutexTestSuite,
    _GenericSerializerTestSuite,
)

from broker.errors import ConfigError
from kombu_transport.dogpile_cache import RaftMQBackend, SharedInvalidation
from tests.kombu_transport.subprocesses import LineProcess, line_process
from tests.support.cluster import Cluster
from tests.support.entry_points import entry_points_installed, python_path

pytestmark = pytest.mark.slow

ARGUMENTS: dict[str, Any] = {"name": "suite", "session_grace": 2}


@pytest.fixture(scope="module", autouse=True)
def url(triple: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The cluster URL. Also registers the backend, which dogpile's suites look up by name."""
    with entry_points_installed(tmp_path_factory.mktemp("installed")):
        ARGUMENTS["url"] = triple.url
        yield triple.url


class TestBackend(_GenericBackendTestSuite):  # type: ignore[misc]
    backend = "raftmq"
    config_args: ClassVar = {"arguments": ARGUMENTS}


class TestSerializer(_GenericSerializerTestSuite, _GenericBackendFixture):  # type: ignore[misc]
    backend = "raftmq"
    config_args: ClassVar = {"arguments": ARGUMENTS}


class TestMutex(_GenericMutexTestSuite):  # type: ignore[misc]
    backend = "raftmq"
    config_args: ClassVar = {"arguments": ARGUMENTS}


PARTY = """
import sys, time
from dogpile.cache import make_region
from kombu_transport.dogpile_cache import SharedInvalidation

region = make_region("shared")
region.configure(
    "raftmq",
    expiration_time=60,
    arguments={"url": sys.argv[1], "name": "parties"},
    region_invalidator=SharedInvalidation(region),
)

def create():
    print("computes", flush=True)
    time.sleep(0.3)
    return {"by": sys.argv[2]}

print("ready", flush=True)
for key in sys.stdin:
    print(region.get_or_create(key.strip(), create), flush=True)
"""


@pytest.fixture
def other(url: str, tmp_path: Path) -> Iterator[LineProcess]:
    """Another process that reads keys from its input and prints their values in the region."""
    with line_process(PARTY, url, "party", **python_path(tmp_path)) as other:
        yield other


def region_of(url: str, expiration_time: float = 60) -> CacheRegion:
    region = make_region("shared")
    return region.configure(
        "raftmq",
        expiration_time=expiration_time,
        arguments={"url": url, "name": "parties"},
        region_invalidator=SharedInvalidation(region),
    )


def test_only_one_process_computes_missing_value(url: str, other: LineProcess) -> None:
    region = region_of(url)
    assert other.request("a") == "computes"
    assert region.get_or_create("a", lambda: pytest.fail("computed twice")) == {"by": "party"}
    assert other.read_line() == "{'by': 'party'}"

    region.set("a", {"by": "us"})  # invalidates the other process's cached copy immediately
    assert other.request("a") == "{'by': 'us'}"


@pytest.mark.parametrize("hard", [True, False])
def test_region_invalidation_applies_to_all_processes(
    url: str, other: LineProcess, hard: bool
) -> None:
    region = region_of(url)
    region.set("b", {"by": "us"})
    assert other.request("b") == "{'by': 'us'}"
    region.invalidate(hard=hard)
    assert region.get("b") is NO_VALUE
    other.send_line("b")
    assert [other.read_line(), other.read_line()] == ["computes", "{'by': 'party'}"]
    assert region.get("b") == {"by": "party"}


def test_expired_value_is_served_during_recomputation(url: str) -> None:
    region = region_of(url, expiration_time=0.2)
    region.set("c", "old")
    time.sleep(0.25)
    begun, go_on = threading.Event(), threading.Event()

    def create() -> str:
        begun.set()
        assert go_on.wait(20)
        return "new"

    thread = threading.Thread(target=region.get_or_create, args=("c", create))
    thread.start()
    assert begun.wait(20)
    assert region.get_or_create("c", lambda: pytest.fail("computed twice")) == "old"
    go_on.set()
    thread.join(20)
    assert region.get("c", expiration_time=60) == "new"


def test_async_creation_runner_computes_value_in_background(url: str) -> None:
    """The lock is released by a different thread than the one that acquired it."""
    done = threading.Event()

    def run(region: CacheRegion, key: str, create: Callable[[], str], mutex: CacheMutex) -> None:
        def compute() -> None:
            region.set(key, create())
            mutex.release()
            done.set()

        threading.Thread(target=compute).start()

    region = make_region(async_creation_runner=run).configure(
        "raftmq", expiration_time=0.2, arguments={"url": url, "name": "background"}
    )
    region.set("a", "old")
    time.sleep(0.25)
    assert region.get_or_create("a", lambda: "new") == "old"
    assert done.wait(20)
    assert not region.key_is_locked("a") and region.get("a", expiration_time=60) == "new"


@pytest.mark.timing
def test_entries_expire_after_ttl(url: str) -> None:
    backend = RaftMQBackend({"url": url, "name": "ttl", "ttl": 1.0})
    backend.set_serialized("a", b"1")
    backend.set_serialized_multi({"b": b"2"})
    assert backend.get_serialized_multi(iter("abc")) == [b"1", b"2", NO_VALUE]
    time.sleep(1.05)
    assert backend.get_serialized_multi("ab") == [NO_VALUE, NO_VALUE]


def test_long_keys_stay_distinct(url: str) -> None:
    region = region_of(url)
    keys = ["é" * 400 + end for end in "xy"]
    region.set_multi({key: key[-1] for key in keys})
    assert region.get_multi(keys) == ["x", "y"] == [region.get(key) for key in keys]
    region.delete(keys[0])
    region.delete_multi(keys[1:])
    assert region.get_multi(keys) == [NO_VALUE, NO_VALUE]


def test_invalid_arguments_raise_config_error(url: str) -> None:
    with pytest.raises(ConfigError, match="ttl"):
        RaftMQBackend({"url": url, "ttl": "soon"})
    with pytest.raises(ConfigError, match="policy"):
        RaftMQBackend({"url": url, "policy": "random"})
    memory = make_region().configure("dogpile.cache.memory")
    with pytest.raises(ConfigError, match="MemoryBackend"):
        SharedInvalidation(memory).invalidate()


def test_oversized_value_evicts_old_value(url: str) -> None:
    region = make_region().configure("raftmq", arguments={"url": url, "name": "oversized"})
    region.set_multi({"a": 1, "b": 1})
    region.set("a", bytes(1_200_000))
    region.set_multi({"b": bytes(1_200_000), "c": 2})
    assert region.get_multi("abc") == [NO_VALUE, NO_VALUE, 2]


def test_unknown_argument_is_logged(url: str, caplog: pytest.LogCaptureFixture) -> None:
    RaftMQBackend({"url": url, "name": "unknown", "redis_expiration_time": 60})
    (message,) = (each for each in caplog.messages if "ignores" in each)
    assert message.endswith("'redis_expiration_time'; use 'ttl'")


def test_redis_database_is_rejected_unless_the_region_is_separate() -> None:
    with pytest.raises(ConfigError, match="'db'"):
        RaftMQBackend({"url": "raftmq://127.0.0.1:1//", "db": 1})
    RaftMQBackend({"url": "raftmq://127.0.0.1:1//", "db": 1, "name": "staging"})
    RaftMQBackend({"url": "raftmq://127.0.0.1:1/staging", "db": 1})
