"""Tracks the leader of each shard, as announced by the nodes.

When a shard gets a new leader or a frame from its leader is lost, clients *resync*: they report
their state to the shard so that it can resend anything that they have missed.
"""

from collections.abc import Callable, Iterable

from broker.protocol import Resync, encode_answer
from broker.wire.plans import TOPOLOGY


class Leaders:
    """Records which node, possibly this one, last announced itself as each shard's leader."""

    def __init__(self, tell_clients: Callable[[bytes], None]) -> None:
        """`tell_clients` broadcasts an encoded response to all clients of this node."""
        self._tell_clients = tell_clients
        self.resynced: dict[int, None] = {}
        """Shards that changed leader or lost frames since the last loop iteration."""
        self._terms: dict[int, tuple[int, str]] = {}  # shard -> (term, leader)

    def __contains__(self, shard: int) -> bool:
        return shard in self._terms

    def node_of(self, shard: int) -> str:
        """Return the name of a shard's leader, or "" if it is unknown."""
        return self._terms.get(shard, (0, ""))[1]

    def term_of(self, shard: int) -> int:
        """Return the term of a shard's leader, or 0 if it is unknown."""
        return self._terms.get(shard, (0, ""))[0]

    def record_leader(self, shard: int, term: int, node: str) -> None:
        """Record that `node` leads a shard. If the term is new, ask clients to resync with it."""
        if term > self.term_of(shard):
            self._terms[shard] = (term, node)
            self._resync(shard, term)

    def resync_led_by(self, node: str, replica_terms: Iterable[tuple[int, int]] = ()) -> None:
        """Ask clients to resync with every shard that `node` leads, because a frame was lost.

        `replica_terms` has the (shard, term) of each local replica that follows `node`. Clients
        already use these shards, even if the new leader's announcement was lost too.
        """
        terms = {shard: term for shard, (term, leader) in self._terms.items() if leader == node}
        terms |= {shard: term for shard, term in replica_terms if term > self.term_of(shard)}
        for shard, term in terms.items():
            self._resync(shard, term)
        if not terms:
            # The node may have been elected unnoticed. After any `Resync`, clients check for that.
            self._tell_clients(encode_answer(Resync(TOPOLOGY, self.term_of(TOPOLOGY))))

    def take_resynced(self) -> list[int]:
        """Return the shards that were resynced since the last call, and reset that list."""
        resynced, self.resynced = list(self.resynced), {}
        return resynced

    def _resync(self, shard: int, term: int) -> None:
        self.resynced[shard] = None
        self._tell_clients(encode_answer(Resync(shard, term)))
