"""Reads and writes the cluster's cache over HTTP."""

from __future__ import annotations

from typing import Annotated, Any

import msgspec
from msgspec import Meta

from broker.actions.action import DoneView
from broker.actions.fields import Seconds
from broker.client.aio_cache import AsyncCache
from broker.errors import Code, Refused
from broker.http.page_clients import PageClient


class NewValue(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A value to store."""

    value: Any
    ttl: Seconds = 0.0  #: seconds until it expires; 0: never
    version: Annotated[int, Meta(ge=0, le=(1 << 63) - 1)] | None = None
    """Store the value only if the key still has this version; 0: only if the key has no value."""


class ValueView(msgspec.Struct, frozen=True):
    """A cached value."""

    value: Any
    version: int  #: changes with each write


async def read(client: PageClient, cache: str, key: str) -> ValueView:
    """The value of a key."""
    found = await AsyncCache(client.cache(cache)).look(key)
    if found is None:
        raise Refused(f"key '{key}' of cache '{cache}' has no value", Code.NOT_FOUND)
    return ValueView(*found)


async def write(client: PageClient, cache: str, key: str, body: NewValue) -> DoneView:
    """Store a value.

    Once the answer arrives, no client can read an older value.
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


async def delete(client: PageClient, cache: str, key: str) -> DoneView:
    """Delete a value.

    `done` is 0 if the key had no value.
    """
    return DoneView(int(await AsyncCache(client.cache(cache)).delete(key)))
