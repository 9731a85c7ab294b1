"""Chooses the node to which a client connects, and the next one if that fails or is lost."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

BACKOFF_MIN_MS = 50
BACKOFF_MAX_MS = 1_000
PATIENCE_MAX = 4


_learnt: dict[tuple[str, ...], list[str]] = {}
"""For the nodes in a URL, all nodes that the cluster had when a client of this process last used
the URL. With them, a new session can connect even if the nodes in the URL are gone."""


@dataclass(slots=True)
class Dialer:
    """The nodes that a client knows, and the order in which it tries them. All times are in ms.

    try every node once, without delay; nodes with the fewest failures come first
      -> end of the round: wait 50 ms, 100 ms, ... at most 1 s (each with jitter) -> next round
    """

    nodes: list[str]  #: host:port; the nodes in the URL come first
    failures: dict[str, int] = field(default_factory=dict)  #: since the node last served us
    _left: list[str] = field(default_factory=list)  #: not tried yet in this round
    _rounds: int = 0
    _url: tuple[str, ...] = ()  #: the nodes in the URL
    _named: list[str] = field(default_factory=list)  #: the cluster's nodes, as last reported

    @classmethod
    def of_url(cls, nodes: Iterable[str]) -> Dialer:
        """Begin with the nodes in a URL, and with those that an earlier client found there."""
        url = tuple(nodes)
        return cls(list(dict.fromkeys((*url, *_learnt.get(url, ())))), _url=url)

    def learn(self, nodes: list[str]) -> None:
        """Update the list with the cluster's nodes, as a node reports them. Nodes in the URL stay.

        A node that is missing in the report is removed only if it has failed too, because a node
        that has just started does not know all others yet.
        """
        if nodes is self._named:
            return
        self._named, known = nodes, {*self._url, *nodes}
        stay = [node for node in self.nodes if node in known or not self.failures.get(node)]
        self.nodes = list(dict.fromkeys((*stay, *nodes)))
        _learnt[self._url] = self.nodes

    def next(self) -> str:
        """The node to try now."""
        if not self._left:
            self._left = sorted(self.nodes, key=lambda node: self.failures.get(node, 0))
        return self._left.pop(0)

    @property
    def has_untried(self) -> bool:
        """Whether this round has more nodes."""
        return bool(self._left)

    @property
    def patience(self) -> int:
        """By how much to multiply the time limit for connecting: 1, then 2, then 4.

        If no node has served in a whole round, the nodes or this machine may only be busy. With
        the same limit again, each attempt would end just before it succeeds.
        """
        return min(1 << min(self._rounds, 10), PATIENCE_MAX)

    def failed(self, node: str, chance: float) -> int:
        """Note that this node failed, and return the delay before the next try.

        chance: a random number in [0, 1), for the jitter.
        """
        self.failures[node] = self.failures.get(node, 0) + 1
        if self._left:
            return 0
        backoff = min(BACKOFF_MAX_MS, BACKOFF_MIN_MS << min(self._rounds, 10))
        self._rounds += 1
        return int(backoff * (0.5 + chance / 2))

    def served(self, node: str) -> None:
        """Note that this node has accepted the session."""
        self.failures[node] = 0
        self._left = []
        self._rounds = 0

    def lost(self, node: str, chance: float = 0.0) -> None:
        """The link to the node that served the session is lost: begin with the other nodes.

        chance: a random number in [0, 1). It chooses the first of them, so that the clients of a
        dead node spread over all others.
        """
        place = self.nodes.index(node) + 1 if node in self.nodes else 0
        others = self.nodes[place:] + self.nodes[: max(0, place - 1)]
        first = int(chance * len(others))
        others = others[first:] + others[:first]
        self._left = [*sorted(others, key=lambda each: self.failures.get(each, 0)), node]
        self._rounds = 0
