"""Problems of other nodes that are reported for as long as those nodes keep showing them."""

from dataclasses import dataclass
from typing import Final, NamedTuple

from broker.core.metadata.nodes import NODES_MAX

EXPIRY_MS: Final = 5000


class Wait(NamedTuple):
    """Why a node cannot be rebuilt yet."""

    text: str
    is_routine: bool = False  #: a normal step, which ends without an operator


@dataclass(frozen=True, slots=True)
class _Notice[T]:
    value: T
    first_ms: int
    last_ms: int


class Notices[T]:
    """One notice per node, which expires unless it is repeated."""

    def __init__(self, confirm_ms: int = 0) -> None:
        """A notice is reported once it has been repeated for `confirm_ms`."""
        self._confirm_ms = confirm_ms
        self._notices: dict[str, _Notice[T]] = {}

    def record(self, node: str, value: T, now_ms: int) -> None:
        """Add or renew a node's notice. Nodes beyond `NODES_MAX` are ignored."""
        self._expire(now_ms)
        old = self._notices.get(node)
        if old is not None or len(self._notices) < NODES_MAX:
            self._notices[node] = _Notice(value, old.first_ms if old else now_ms, now_ms)

    def discard(self, node: str) -> None:
        self._notices.pop(node, None)

    def current(self, now_ms: int) -> dict[str, T]:
        """Return the confirmed notices by node."""
        self._expire(now_ms)
        return {
            node: notice.value
            for node, notice in sorted(self._notices.items())
            if notice.last_ms - notice.first_ms >= self._confirm_ms
        }

    def _expire(self, now_ms: int) -> None:
        self._notices = {
            node: each for node, each in self._notices.items() if now_ms - each.last_ms < EXPIRY_MS
        }
