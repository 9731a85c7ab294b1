"""Tests of the Django cache's django-redis extensions, with the results of django-redis."""

import asyncio
import threading
import time
from datetime import timedelta
from uuid import uuid4

import pytest
from asgiref.sync import sync_to_async
from django.core.exceptions import ImproperlyConfigured

from broker.client import Client
from broker.errors import CacheUnavailable, ConnectFailed
from kombu_transport.django_cache import RaftMQCache
from kombu_transport.dogpile_cache import RaftMQBackend
from tests.support.cluster import Cluster, eventually

pytestmark = pytest.mark.slow


@pytest.fixture(params=["durable", "volatile"])
def make(single, request):
    """A factory for aliases of one empty cache."""
    options = {"name": uuid4().hex, "volatile": request.param == "volatile", "write_back": 60}
    return lambda **params: RaftMQCache(single.url, {**params, "OPTIONS": options})


def test_expiry_can_be_read_and_changed(make):
    cache = make()
    assert (cache.ttl("a"), cache.expire("a", 5), cache.persist("a")) == (0, False, False)
    assert [cache.set("a", value, 9000, nx=True) for value in (1, 2)] == [True, False]
    assert cache.get("a") == 1 and 8970 < cache.ttl("a") <= 9000
    assert (cache.persist("a"), cache.ttl("a"), cache.persist("a")) == (True, None, False)
    assert cache.expire("a", timedelta(hours=1)) and 3570 < cache.ttl("a") <= 3600
    assert cache.expire("a", 0) and (cache.ttl("a"), cache.keys("*")) == (0, [])


def test_patterns_respect_prefix_and_version(make):
    cache, other = make(KEY_PREFIX="*"), make(KEY_PREFIX="other")
    for each, version in (cache, 1), (cache, 2), (other, 1):
        each.set_many({"a:1": 1, "a:2": 2, "b:1": 3}, version=version)
    assert sorted(cache.keys("a*")) == ["a:1", "a:2"]
    assert cache.delete_pattern("*:1", itersize=10) == 2
    assert (cache.keys("*"), cache.get("a:1")) == (["a:2"], None)
    assert cache.delete_pattern("*", version=2) == cache.delete_pattern("*", prefix="other") == 3


def test_patterns_cover_every_page(tmp_path):
    """Seven shards together return more keys than fit in a page."""
    with Cluster(tmp_path, nodes=1, shards=8) as cluster:
        cluster.wait_ready()
        cache, keys = RaftMQCache(cluster.url, {}), [f"é{n:04}" for n in range(2500)]
        cache.set_many(dict.fromkeys(keys, 1))
        assert cache.keys("*") == keys
        assert cache.delete_pattern("*[13579]") == 1250
        assert cache.keys("é*") == keys[::2]


@pytest.mark.parametrize("layout", ["{tenant}:{key}", "{key}:{tenant}"])
def test_key_function_separates_tenants(make, layout):
    current = threading.local()  # like the database connection that django-tenants uses
    cache = make(KEY_FUNCTION=lambda key, *_: layout.format(tenant=current.tenant, key=key))
    for tenant in "ann", "a*":
        current.tenant = tenant
        cache.set("plan", tenant)

    async def read_as_ann():
        await sync_to_async(setattr)(current, "tenant", "ann")  # as a middleware does
        return await cache.aget("plan")

    assert (cache.get("plan"), asyncio.run(read_as_ann())) == ("a*", "ann")
    assert (cache.keys("*"), cache.delete_pattern("*")) == (["plan"], 1)
    assert (cache.get("plan"), asyncio.run(read_as_ann())) == (None, "ann")


def test_patterns_reject_hashing_key_function(make):
    with pytest.raises(ImproperlyConfigured, match="KEY_FUNCTION"):
        make(KEY_FUNCTION=lambda *parts: str(hash(parts))).delete_pattern("*")


@pytest.mark.parametrize("size", [1_200_000, 40_000_000])
def test_oversized_value_is_logged_and_evicts_old_value(make, caplog, size):
    cache, large = make(), bytes(size)
    cache.set_many({"a": 1, "b": 1, "c": 1})
    assert cache.set("a", large) is False and "':1:a'" in caplog.text
    assert cache.set_many({"b": large, "d": 2}) == ["b"]
    assert cache.add("c", large) is False
    assert cache.get_many("abcd") == {"c": 1, "d": 2}


@pytest.mark.timing
def test_outage_fails_fast_and_ends(tmp_path):
    with Cluster(tmp_path, nodes=1) as cluster:
        cluster.wait_ready()
        strict = RaftMQCache(cluster.url, {})
        lenient = RaftMQCache(cluster.url, {"OPTIONS": {"IGNORE_EXCEPTIONS": True}})
        unconnected = RaftMQBackend({"url": cluster.url, "connect_timeout": 2})
        strict.set("kept", 1)
        cluster.kill("n1")
        started = time.monotonic()
        for read in [strict.get, strict.ttl, strict.keys, unconnected.get_serialized] * 20:
            with pytest.raises(CacheUnavailable):
                read("a")
        assert (lenient.get("a", 5), lenient.get_or_set("a", 6), "a" in lenient) == (5, 6, False)
        assert (lenient.get_many("ab"), lenient.keys("*"), lenient.set("a", 1)) == ({}, [], None)
        for name in "touch", "incr", "delete", "delete_many", "delete_pattern", "ttl", "persist":
            assert getattr(lenient, name)("a") is None
        assert time.monotonic() - started < strict.raftmq.client.timeout
        with pytest.raises(CacheUnavailable) as raised:
            Client(cluster.url).cache("plain").get("a", timeout=0.1)
        assert isinstance(raised.value, ConnectFailed)
        cluster.restart("n1")
        eventually(lambda: lenient.get("kept") == 1, 30, "the cache to recover")
        unconnected.cache.client.close()


@pytest.mark.timing
def test_calls_wait_through_failover(triple):
    cache = RaftMQCache(triple.url, {})
    cache.set("a", 1)
    triple.kill(cache.raftmq.client.node)
    assert (cache.get("b"), cache.incr("a")) == (None, 2)
