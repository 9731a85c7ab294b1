"""A token bucket that limits the rate at which a node receives snapshot data."""

from __future__ import annotations

from dataclasses import dataclass

BURST_MS = 250


@dataclass(slots=True)
class TokenBucket:
    """A token bucket with one token per byte. It can go negative, which delays the next part."""

    bytes_per_s: int
    now_ms: int
    bytes: float = 0.0

    def fill(self, now_ms: int) -> None:
        """Refill the bucket for the time that has passed."""
        more = (now_ms - self.now_ms) * self.bytes_per_s / 1000
        self.bytes = min(self.bytes + more, self.bytes_per_s * BURST_MS / 1000)
        self.now_ms = now_ms

    def take(self, size: int) -> None:
        """Deduct received bytes from the bucket."""
        self.bytes -= size

    @property
    def left(self) -> bool:
        return self.bytes > 0
