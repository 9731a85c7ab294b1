"""HTTP handlers that read, write, count and delete cached values."""

from typing import Annotated, Any

import msgspec
from msgspec import Meta

from broker.actions.action import DoneView
from broker.actions.fields import Seconds
from broker.client import Client
from broker.client.aio_cache import AsyncCache
from broker.errors import Code, Refused
from broker.http.client_pool import UserClient
from broker.wire.cache import CacheView
from broker.wire.cached_types import split_types


class NewValue(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A value to store in a cache."""

    value: Any
    ttl: Seconds = 0.0  #: time to live in seconds; 0 means no expiry
    version: Annotated[int, Meta(ge=0, le=(1 << 63) - 1)] | None = None
    """Store the value only if the key still has this version. 0 requires that the key is absent."""


class ValueView(msgspec.Struct, frozen=True):
    """A cached value and its version."""

    value: Any
    version: int  #: changes on every write


async def read(client: UserClient, cache: str, key: str) -> ValueView:
    """Return the cached value of a key."""
    found = (await AsyncCache(client.cache(cache)).find((key,))).get(key)
    if found is None:
        raise Refused(f"key '{key}' not found in cache '{cache}'", Code.NOT_FOUND)
    value = found.data
    if isinstance(value, bytes):  # JSON has no Python types, and a node lacks the classes
        value = msgspec.msgpack.decode(split_types(value)[0])
    return ValueView(value, found.version)


async def write(client: UserClient, cache: str, key: str, body: NewValue) -> DoneView:
    """Store a value in a cache.

    Once the response is received, no client can read an older value.
    """
    values = AsyncCache(client.cache(cache))
    if body.version is None:
        await values.put(key, body.value, body.ttl)
        return DoneView()
    if body.version:
        stored = await values.compare_and_set(key, body.value, body.version, body.ttl)
    else:
        stored = await values.add(key, body.value, body.ttl)
    if not stored:
        text = f"version: key '{key}' no longer has version {body.version}: read it again"
        raise Refused(text, Code.PRECONDITION_FAILED)
    return DoneView()


async def delete(client: UserClient, cache: str, key: str) -> DoneView:
    """Delete a cached value.

    `done` is 0 if the key did not exist.
    """
    return DoneView(int(await AsyncCache(client.cache(cache)).delete(key)))


def count_keys(client: Client, cache: str, prefix: str = "") -> CacheView:
    """Count the keys in a cache."""
    return client.caches.count(cache, prefix)
