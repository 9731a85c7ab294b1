"""Read-only queries for inspecting caches, served by the leader of each key's shard."""

from collections.abc import Callable, Mapping
from typing import Final

from broker.core.cluster.cluster import Cluster
from broker.core.sessions.queries import (
    WEIGHT_PER_ITERATION,
    DeferredAnswer,
    QueryDispatcher,
    View,
    client_of,
)
from broker.services.cache.directory import KeyDirectory
from broker.services.cache.machine import CacheMachine
from broker.services.cache.metrics import SUMS, CacheCounts
from broker.services.cache.routes import (
    COUNT,
    COUNTED_MAX,
    LIST,
    SHARD_PAGE_KEYS,
    SHOW,
    CountKeysQuestion,
    ListQuestion,
    ShowQuestion,
)
from broker.wire.cache import CachedView, CacheParty, CacheWaiter, Copier, DirectoryView, KeyPage
from broker.wire.placement import cache_key

SHOWN_MAX: Final = 500
"""Maximum length of the lists of caching sessions and waiting sessions shown for one key."""


class CacheViews:
    """Serves the queries for the state of one key and for the keys in each cache."""

    def __init__(
        self,
        cluster: Cluster,
        directories: Mapping[int, KeyDirectory],
        directory_of: Callable[[View], KeyDirectory | None],
    ) -> None:
        """Create the query handlers.

        `directories` holds the key directory of each shard that this node leads. `directory_of`
        returns the directory for a query's shard, or None if this node no longer leads that shard.
        """
        self._cluster, self._directories, self._directory_of = cluster, directories, directory_of

    def register(self, questions: QueryDispatcher) -> None:
        """Register the queries. They read the latest state, so users see their own writes."""
        questions.register(SHOW, ShowQuestion, self._show, 4)
        questions.register(COUNT, CountKeysQuestion, self._count, WEIGHT_PER_ITERATION)
        questions.register(LIST, ListQuestion, self._list, WEIGHT_PER_ITERATION)

    def directory(self) -> DirectoryView:
        """Return the cache statistics for the shards that this node leads."""
        counts, directories = self._cluster.counters.of(CacheCounts), self._directories.values()
        sharers = (sharer for directory in directories for sharer in directory.sharers.values())
        return DirectoryView(
            node=self._cluster.node,
            copies=sum(directory.copies.count for directory in directories),
            sharers=sorted({each.session for each in sharers if each.copies or each.former}),
            clients={name: count for name, count in counts.clients.items() if count},
            **{name: getattr(counts, name) for name in SUMS},
        )

    def _show(self, view: View, question: ShowQuestion) -> CachedView | DeferredAnswer | None:
        """Return a key's state, or None if it has no value and no session uses or waits for it."""
        shard, directory = self._cluster.shards[view.shard], self._directory_of(view)
        if directory is None:
            return DeferredAnswer()  # leadership has moved, and the new leader will be queried
        key = cache_key(question.vhost, question.cache, question.key)
        found, owner = (
            shard.machine[CacheMachine].stored_value(key),
            shard.machine[CacheMachine].owner(key),
        )
        doings = directory.activity(key)
        if found is None and owner is None and not doings.sharers and not doings.waiters:
            return None
        size, number, ttl_ms = 0, None, -1
        if found is not None:
            number = found.number
            size = 8 if number is not None else len(shard.read_value_command(found.id).value)
            if found.expires_ms:
                ttl_ms = max(0, found.expires_ms - self._cluster.unix_ms)

        def copier(session: int) -> Copier:
            return Copier(by=self._party(session), lives_ms=directory.lease_left_ms(session))

        return CachedView(
            cache=question.cache,
            key=question.key,
            shard=view.shard,
            node=self._cluster.node,
            version=0 if found is None else found.version,
            size=size,
            number=number,
            ttl_ms=ttl_ms,
            owner=None if owner is None else copier(owner),
            shared=len(doings.sharers),
            sharers=[copier(session) for session in doings.sharers[:SHOWN_MAX]],
            state=doings.state.name.lower(),
            state_ms=doings.for_ms,
            waiting=len(doings.waiters),
            waiters=[
                CacheWaiter(by=self._party(session), writes=writes)
                for session, writes in doings.waiters[:SHOWN_MAX]
            ],
        )

    def _count(self, view: View, question: CountKeysQuestion) -> dict[str, int]:
        cache = view.machine[CacheMachine]
        if question.cache is None:
            return cache.counts(question.vhost)
        prefix = cache_key(question.vhost, question.cache, question.prefix)
        # A count above `COUNTED_MAX` signals that there are more keys.
        return {question.cache: len(cache.keys(prefix, None, COUNTED_MAX + 1))}

    def _list(self, view: View, question: ListQuestion) -> KeyPage:
        cache, now_ms = view.machine[CacheMachine], self._cluster.unix_ms
        base = cache_key(question.vhost, question.cache, "")
        prefix, after = base + question.prefix.encode(), base + question.after.encode()
        scanned, names, name = cache.scan(prefix, after, SHARD_PAGE_KEYS), [], ""
        for key in scanned:
            name, value = key[len(base) :].decode(), cache.stored_value(key)
            is_live = value is not None and not 0 < value.expires_ms <= now_ms
            if is_live or cache.owner(key) is not None:
                names.append(name)
        return KeyPage(names, name if len(scanned) == SHARD_PAGE_KEYS else "")

    def _party(self, session: int) -> CacheParty:
        return CacheParty(session=session, **client_of(self._cluster, session))
