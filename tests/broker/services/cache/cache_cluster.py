"""An in-process cluster with scripted cache clients."""

from typing import Any

from broker import protocol as p
from broker.wire.cache import CacheLease
from tests.broker.lock_cluster import SHARD, LockClient, LockCluster

TICK_MS = 50
TTL_MS = 2000


class Reader(LockClient):
    """A session that holds cached copies and acknowledges invalidations only on demand."""

    def __init__(self, party: LockClient) -> None:
        self.__dict__ = party.__dict__
        self.term = self.epoch = self.number = 0

    def join(self, ttl_ms: int = TTL_MS) -> None:
        self.epoch, _ = self.ask(p.JoinCache(self.next(), SHARD, ttl_ms))
        assert self.renew_copies()[0] == CacheLease.TERM
        assert self.renew_copies()[0] == CacheLease.LIVE

    def renew_copies(self) -> Any:
        """Renew the lease, adopt the term and invalidation number, and return the reply."""
        renewed = self.ask(p.RenewCache(self.next(), SHARD, self.term, self.epoch, self.number))
        if renewed is not None:
            if renewed[0] == CacheLease.TERM:
                self.term = renewed[1]
            self.number = renewed[2]
        return renewed

    def read(self, *keys: str, newest: bool = False) -> Any:
        """Return `(keep, value)` for each key, or None if the read is still pending."""
        reads = self.ask(p.ReadCache(self.next(), "c", keys or ("k",), newest))
        return None if reads is None else [(read[3], read[5]) for read in reads]

    def put(self, value: bytes | int = b"new", key: str = "k", **fields: Any) -> Any:
        """Return `(done, version)` of the write, or None if it is still pending."""
        written = self.ask(p.PutCached(self.next(), "c", key, value, **fields))
        return None if written is None else (written[0], written[1])

    def invalidations(self) -> list[p.Invalidated]:
        return [each for each in self.heard if isinstance(each, p.Invalidated)]

    def acknowledge(self) -> None:
        """Acknowledge the latest invalidation."""
        self.number = self.invalidations()[-1].number
        self.ask(p.SeeInvalidated(self.next(), SHARD, self.term, self.number))

    def answer(self, seq: int) -> Any:
        found = self.answers.get(seq)
        return found.value if isinstance(found, p.Replied) else None


class CacheCluster(LockCluster):
    """A three-node cluster with cache clients."""

    def reader(self, node: str = "n1", ttl_ms: int = TTL_MS, **fields: object) -> Reader:
        reader = Reader(self.join(node, **fields))
        reader.join(ttl_ms)
        return reader

    def keep_alive(self, *readers: Reader, ms: int) -> None:
        """Advance time by `ms` while `readers` renew their leases."""
        for _ in range(ms // TICK_MS):
            self.run(1)
            for reader in readers:
                reader.renew_copies()


def two(**settings: int) -> tuple[CacheCluster, Reader, Reader]:
    cluster = CacheCluster(**settings)
    return cluster, cluster.reader("n1"), cluster.reader("n2")


def own(reader: Reader) -> Any:
    return reader.ask(p.OwnCached(reader.next(), "c", "k", reader.epoch))
