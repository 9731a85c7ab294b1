"""Actions that inspect caches, delete keys and flush caches."""

from typing import Annotated, Final

import msgspec
from msgspec import Meta

from broker.actions.action import Action, DoneView, Plan, ReadAction, Report
from broker.actions.caches_as_text import format_cached_key, totals_lines
from broker.actions.fields import InCommand
from broker.errors import Code, NotFound, refusal
from broker.services.cache.totals import CacheTotals, totals
from broker.tables import table
from broker.text.formatting import printable
from broker.wire.access import Role
from broker.wire.cache import CachedView, CacheView, deletion_error
lazy from broker.client import Client

CACHE: Final = "/caches/{vhost}/{cache}"
CacheName = Annotated[
    str, Meta(description="Name of the cache."), InCommand(metavar="NAME", is_option=True)
]


class CachesView(msgspec.Struct, frozen=True):
    """The caches of a virtual host, with cluster-wide statistics."""

    caches: list[CacheView]
    totals: CacheTotals


class ShowCaches(ReadAction):
    """Show the caches in the virtual host and cluster-wide cache statistics.

    The statistics cover all virtual hosts since the nodes were started.
    """

    command = "cache stats"
    path = "/caches"
    operation_name = "listCaches"
    asks_for_vhost = True

    def act(self, client: Client) -> CachesView:
        return CachesView(client.caches.list(), totals(client.caches.homes()))

    def text(self, answer: CachesView) -> str:
        keys = table(("CACHE", "KEYS"), [(each.cache, each.keys) for each in answer.caches])
        nothing = "No cached keys in this virtual host."
        return "\n".join([keys if answer.caches else nothing, "", *totals_lines(answer.totals)])

    def rows(self, answer: CachesView) -> list[CacheView]:
        return answer.caches


class ShowKey(ReadAction):
    """Show a cache key's version, TTL, cached copies and waiting clients.

    The value is shown only if it is a number. Exits with 1 if the key does not exist.
    """

    command = "cache show"
    path = f"{CACHE}/keys/{{key}}"
    role = Role.APP
    operation_name = "getCacheKey"

    key: str
    cache: CacheName

    def act(self, client: Client) -> CachedView | None:
        return client.caches.show(self.key, self.cache)

    def text(self, answer: CachedView) -> str:
        return format_cached_key(answer)

    def missing(self, client: Client) -> str:
        where = f"cache '{printable(self.cache)}' of virtual host '{client.address.vhost}'"
        return f"there is no key '{printable(self.key)}' in {where}"

    def hint(self) -> str:
        return "run `raftmq cache stats` to list the caches, or check the virtual host in --url"


class FlushCache(Action):
    """Delete all keys in a cache, or only those that start with a prefix.

    All cached copies are invalidated before this returns. In a volatile cache, changes that exist
    only in the owner's memory are lost.
    """

    command = "cache flush"
    method = "DELETE"
    path = CACHE
    role = Role.APP
    asks = True
    operation_name = "clearCache"
    counted = ("done",)

    cache: CacheName
    prefix: Annotated[str, Meta(description="Only keys that start with this prefix.")] = ""

    def plan(self, client: Client) -> Plan:
        _check_deletable(self.cache)
        seen = client.caches.count(self.cache, self.prefix)
        shown = {"matched": seen.keys, "cut": seen.cut, "done": 0}
        return Plan(f"remove {keys_text(seen, self.prefix)}", shown)

    def act(self, client: Client) -> DoneView:
        return DoneView(client.caches.flush(self.cache, self.prefix))

    def report(self, client: Client, answer: DoneView) -> Report:
        return Report(
            f"removed {answer.done:,} {'key' if answer.done == 1 else 'keys'}",
            {"done": answer.done},
        )


class DeleteKey(Action):
    """Delete a key from a cache.

    All cached copies are invalidated before this returns.
    """

    command = "cache delete"
    method = "DELETE"
    path = f"{CACHE}/values/{{key}}"
    role = Role.APP
    asks = True
    operation_name = "deleteCachedValue"
    record = "delete value"
    is_routine = True

    key: str
    cache: CacheName

    def plan(self, client: Client) -> Plan:
        _check_deletable(self.cache, self.key)
        seen = client.caches.show(self.key, self.cache)
        # A key without a version may still have a value in its owner's memory.
        if seen is None or not (seen.version or seen.owner):
            raise NotFound(
                f"{self._text()} has no value; run `raftmq cache stats` to list the caches"
            )
        return Plan(f"delete {self._text()}", {"done": 0})

    def act(self, client: Client) -> DoneView:
        return DoneView(int(client.cache(self.cache).delete(self.key)))

    def report(self, client: Client, answer: DoneView) -> Report:
        text = f"deleted {self._text()}" if answer.done else f"{self._text()} was already deleted"
        return Report(text, {"done": answer.done})

    def _text(self) -> str:
        return f"key '{printable(self.key)}' in cache '{printable(self.cache)}'"


def _check_deletable(cache: str, key: str | None = None) -> None:
    """Raise the node's rejection already in a dry run, and before asking for confirmation."""
    if text := deletion_error(cache, key):
        raise refusal(Code.ACCESS_REFUSED, text)


def keys_text(seen: CacheView, prefix: str) -> str:
    """Format a key count, such as "3 keys in cache 'users'", with the prefix if there is one."""
    count = f"{'more than ' if seen.cut else ''}{seen.keys:,} key{'' if seen.keys == 1 else 's'}"
    that = f" that start with '{printable(prefix)}'" if prefix else ""
    return f"{count} in cache '{printable(seen.cache)}'{that}"


ACTIONS: Final = (
    ShowCaches,
    ShowKey,
    DeleteKey,
    FlushCache,
)
