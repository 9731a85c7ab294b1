"""Lists a cache's keys and reads their expiry, neither of which local copies can provide."""

from collections.abc import Iterator
from functools import partial
from typing import Any

import msgspec

from broker.client.cache.cache import Cache
from broker.client.cache.copies import NEVER, UNKNOWN_EXPIRY
from broker.client.session.awaiting import run
from broker.client.session.calls import Call
from broker.client.session.checks import check_sendable
from broker.client.session.lease_clock import lease_clock
from broker.client.session.sender import Build
from broker.errors import CacheUnavailable, Unavailable
from broker.wire.cache import CachedView, KeyPage, ListCached, ShowCached


def key_pages(cache: Cache, prefix: str) -> Iterator[list[str]]:
    """Yield the keys that start with `prefix`, in order. Concurrent writes may be missed.

    In a volatile cache, the pages can include keys that their owner has deleted.
    """
    after = ""
    while True:
        build = partial(ListCached, cache=cache.name, prefix=prefix, after=after)
        keys, after = msgspec.convert(_query(cache, build), KeyPage)
        yield keys
        if not after:
            return


def seconds_to_live(cache: Cache, key: str) -> float | None:
    """Return the seconds until a key expires, 0 if it is missing, or None if it never expires."""
    local = None
    # Reading a volatile key makes any other owner save its changes.
    if cache.options.volatile and (local := cache.find([key]).get(key)) is None:
        return 0
    shown = _query(cache, lambda seq: ShowCached(seq, cache.name, key))
    if shown is None:
        return 0
    view = msgspec.convert(shown, CachedView)
    if view.owner is not None and local is not None and local.ends_ms != UNKNOWN_EXPIRY:
        return None if local.ends_ms == NEVER else max(0, local.ends_ms - lease_clock()) / 1000
    if not view.version:
        return 0
    return None if view.ttl_ms < 0 else view.ttl_ms / 1000


def _query(cache: Cache, build: Build) -> Any:
    check_sendable(build(0))
    call, seconds = Call(), cache.seconds(None)
    io = run(cache.waits.io_thread(cache.client, seconds))
    io.submit(io.core.request, call, build)
    try:
        return run(cache.waits.answer(io, call, seconds))
    except Unavailable as error:
        raise CacheUnavailable(str(error)) from error
    finally:
        if not call.done:
            io.submit(io.core.withdraw, call)
