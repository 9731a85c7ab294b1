"""Tracks a lock object's acquisitions, and rolls back requests whose caller was interrupted."""

from broker.client.locks.calls import Acquire, HeldLock, LockRequest
from broker.client.locks.requests import LockRequests


class Acquisitions:
    """The unreleased acquisitions made through one lock object, oldest first.

    It is shared by the lock object, its copies and all threads, and relies on atomic dict
    operations. When it is garbage-collected, it releases the acquisitions made by `with` blocks,
    since those blocks must have exited even if an interrupt prevented the release. Other
    acquisitions last until the session ends.
    """

    __slots__ = ("__weakref__", "_all")

    def __init__(self) -> None:
        self._all: dict[Acquire, None] = {}

    def __len__(self) -> int:
        return len(self._all)

    def add(self, acquire: Acquire) -> None:
        """Record a successful acquisition."""
        self._all[acquire] = None

    def remove(self, acquire: Acquire) -> bool:
        """Remove a released acquisition. Return False if another thread already removed it."""
        try:
            del self._all[acquire]
        except KeyError:
            return False
        return True

    def forget(self, request: LockRequest) -> None:
        """Roll back an abandoned request and stop tracking it."""
        abandon(request)
        if isinstance(request, Acquire):
            self.remove(request)

    def last(self, agent: int, hold: HeldLock | None = None) -> Acquire | None:
        """Return an owner's latest acquisition, or None, without building the full list."""
        try:
            for acquire in reversed(self._all):
                if acquire.key[2] == agent and (hold is None or acquire.hold is hold):
                    return acquire
        except RuntimeError:  # another thread modified the dict during iteration
            return next(iter(self.for_owner(agent, hold)), None)
        return None

    def for_owner(self, agent: int, hold: HeldLock | None = None) -> list[Acquire]:
        """Return an owner's acquisitions, newest first.

        If `hold` is given, return only the acquisitions that belong to that grant.
        """
        return [
            acquire
            for acquire in reversed(list(self._all))
            if acquire.key[2] == agent and (hold is None or acquire.hold is hold)
        ]

    def __del__(self) -> None:
        for acquire in getattr(self, "_all", ()):  # `__init__` may have been interrupted
            if acquire.for_block:
                abandon(acquire)


def abandon(request: LockRequest) -> None:
    """Roll back a request whose caller has given up. Thread-safe and idempotent."""
    io = request.io
    if io is not None and io.error is None:
        io.submit(io.part(LockRequests).drop, request)


class RequestGuard:
    """Rolls back a lock request when garbage-collected, unless `kept` is set.

    An interrupt can occur between any two statements. The guard is then destroyed with its stack
    frame and rolls back the request. `kept` is an attribute rather than a method because an
    interrupt right after that call would fall between disarming the guard and the caller's `with`
    block.
    """

    __slots__ = ("_acquires", "kept", "request")

    def __init__(self, acquires: Acquisitions, request: LockRequest) -> None:
        self._acquires, self.request, self.kept = acquires, request, False

    @property
    def hold(self) -> HeldLock:
        """The hold that was granted for the request."""
        assert isinstance(self.request, Acquire) and self.request.hold is not None
        return self.request.hold

    def undo(self) -> None:
        """Roll back the request immediately."""
        self._acquires.forget(self.request)
        self.kept = True

    def __del__(self) -> None:
        if not getattr(self, "kept", True):
            self._acquires.forget(self.request)
