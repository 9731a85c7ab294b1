"""Chooses which node a client connects to, with failover and exponential backoff."""

from collections.abc import Iterable
from dataclasses import dataclass, field

from broker.client.session import discovered_nodes

BACKOFF_MIN_MS = 50
BACKOFF_MAX_MS = 1_000
REJECTED_BACKOFF_MS = 5_000
"""Backoff after a round in which a node rejected the login."""
TIMEOUT_FACTOR_MAX = 4


_last_working: dict[tuple[str, ...], str] = {}
"""The address that last accepted one of this process's sessions, for each URL's node list."""


@dataclass(slots=True)
class Dialer:
    """The nodes known to a client and the order in which it tries them. Times are in ms.

    Each round tries every node once without delay, starting with those that have the fewest
    failures. The backoff between rounds starts at 50 ms and doubles up to 1 s, with jitter.
    """

    nodes: list[str]  #: host:port, starting with the nodes in the URL
    #: number of failed attempts for each node since its last success
    failures: dict[str, int] = field(default_factory=dict)
    last_working: str = ""  #: the address that last accepted a session, if any
    _left: list[str] = field(default_factory=list)  #: not yet tried in this round
    _rounds: int = 0
    _was_rejected: bool = False  #: a node rejected the login in this round
    _url: tuple[str, ...] = ()  #: the nodes in the URL
    _named: list[str] = field(default_factory=list)  #: cluster members, as last reported

    @classmethod
    def from_url(cls, nodes: Iterable[str]) -> Dialer:
        """Create a dialer for the nodes in a URL and any that earlier clients discovered."""
        url = tuple(nodes)
        known = list(dict.fromkeys((*url, *discovered_nodes.recall(url))))
        return cls(known, last_working=_last_working.get(url, ""), _url=url)

    def update_nodes(self, nodes: list[str]) -> None:
        """Update the known nodes with the cluster members that a node has reported.

        Nodes in the URL are always kept. Any other node that is absent from the report is dropped
        only if connecting to it has also failed, because a node that has just started may report an
        incomplete list.
        """
        if nodes is self._named:
            return
        self._named, known = nodes, {*self._url, *nodes}
        stay = [node for node in self.nodes if node in known or not self.failures.get(node)]
        self.nodes = list(dict.fromkeys((*stay, *nodes)))
        discovered_nodes.remember(self._url, self.nodes)

    def next(self) -> str:
        """Return the next node to try."""
        if not self._left:
            self._left = sorted(self.nodes, key=lambda node: self.failures.get(node, 0))
        return self._left.pop(0)

    @property
    def has_untried(self) -> bool:
        """Whether any node has not been tried yet in this round of connection attempts."""
        return bool(self._left)

    @property
    def timeout_factor(self) -> int:
        """Multiplier for the connect timeout: 1 in the first round, then 2, then 4.

        If a whole round fails, the nodes or this machine may just be overloaded. With a fixed
        timeout, every attempt could be abandoned shortly before it would succeed.
        """
        return min(1 << min(self._rounds, 10), TIMEOUT_FACTOR_MAX)

    def failed(self, node: str, chance: float, *, is_rejected: bool = False) -> int:
        """Record a failed attempt and return the delay before the next one.

        `chance` is a random number in [0, 1), used for jitter.
        """
        self.failures[node] = self.failures.get(node, 0) + 1
        self._was_rejected |= is_rejected
        if self._left:
            return 0
        backoff = min(BACKOFF_MAX_MS, BACKOFF_MIN_MS << min(self._rounds, 10))
        if self._was_rejected:
            backoff, self._was_rejected = REJECTED_BACKOFF_MS, False
        self._rounds += 1
        return int(backoff * (0.5 + chance / 2))

    def record_success(self, node: str) -> None:
        """Record that `node` accepted the session, and reset the backoff."""
        self.failures[node] = 0
        self.last_working = _last_working[self._url] = node
        self._left, self._was_rejected = [], False
        self._rounds = 0

    def lost(self, node: str, chance: float = 0.0) -> None:
        """Start a new round after losing the link to `node`, which will be tried last.

        `chance` is a random number in [0, 1) that selects the first node to try, so that the
        clients of a failed node spread across the remaining nodes.
        """
        place = self.nodes.index(node) + 1 if node in self.nodes else 0
        others = self.nodes[place:] + self.nodes[: max(0, place - 1)]
        first = int(chance * len(others))
        others = others[first:] + others[:first]
        self._left = [*sorted(others, key=lambda each: self.failures.get(each, 0)), node]
        self._rounds = 0
