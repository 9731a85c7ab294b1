"""Problems of other nodes that are reported for as long as those nodes keep showing them."""

from __future__ import annotations

from typing import Final, NamedTuple

from broker.metadata.nodes import NODES_MAX

EXPIRY_MS: Final = 5000


class _Notice(NamedTuple):
    text: str
    first_ms: int
    last_ms: int


class Notices:
    """One notice per node, which expires unless it is repeated."""

    def __init__(self, confirm_ms: int = 0) -> None:
        """A notice is reported once it has been repeated for `confirm_ms`."""
        self._confirm_ms = confirm_ms
        self._notices: dict[str, _Notice] = {}

    def record(self, node: str, text: str, now_ms: int) -> None:
        """Add or renew a node's notice. Nodes beyond `NODES_MAX` are ignored."""
        self._expire(now_ms)
        old = self._notices.get(node)
        if old is not None or len(self._notices) < NODES_MAX:
            self._notices[node] = _Notice(text, old.first_ms if old else now_ms, now_ms)

    def discard(self, node: str) -> None:
        self._notices.pop(node, None)

    def current(self, now_ms: int) -> dict[str, str]:
        """Return the confirmed notices by node."""
        self._expire(now_ms)
        return {
            node: notice.text
            for node, notice in sorted(self._notices.items())
            if notice.last_ms - notice.first_ms >= self._confirm_ms
        }

    def _expire(self, now_ms: int) -> None:
        self._notices = {
            node: each for node, each in self._notices.items() if now_ms - each.last_ms < EXPIRY_MS
        }
