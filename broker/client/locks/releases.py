"""Tracks pending lock releases and holds back requests that must not overtake them.

A caller that releases a lock continues before the cluster responds, so its next request could be
applied first. Reacquiring the same lock with the same options gives the same result in either
order, so such a request is sent immediately and shares the release's frame and log entry. All other
requests wait until the releases complete. Otherwise the cluster could see an owner waiting while it
still holds a lock, and report a false deadlock.
"""

from collections.abc import Iterable

from broker.client.locks.calls import Acquire, Key, LockRequest, Owner, Release


class PendingReleases:
    """A session's pending lock releases."""

    def __init__(self) -> None:
        self._by_owner: dict[Owner, dict[Release, None]] = {}
        self._held_up: dict[Owner, dict[Key, None]] = {}  #: keys with requests blocked by a release

    def add(self, release: Release) -> None:
        """Track a pending release, and remove the released acquisition's `on_lost` listener.

        The owner has given up the lock, so it no longer needs to be told if the lock is lost.
        """
        self._by_owner.setdefault(release.owner, {})[release] = None
        listeners = release.hold.listeners
        if release.acquire.listener in listeners:
            listeners.remove(release.acquire.listener)

    def block_if_needed(self, request: LockRequest) -> bool:
        """Return whether a lock request must wait for one of its owner's pending releases.

        If so, record the request's key, so that the `done` method can return the key when a release
        completes.
        """
        for release in self._by_owner.get(request.owner, ()):
            if not (isinstance(request, Acquire) and _is_reacquire(release, request)):
                self._held_up.setdefault(request.owner, {})[request.key] = None
                return True
        return False

    def done(self, release: Release) -> Iterable[Key]:
        """Remove a completed or failed release, and return the keys that it was blocking."""
        owner = release.owner
        releases = self._by_owner.get(owner, {})
        releases.pop(release, None)
        if not releases:
            self._by_owner.pop(owner, None)
        return self._held_up.pop(owner, ())

    def clear(self) -> None:
        self._by_owner.clear()
        self._held_up.clear()


def _is_reacquire(release: Release, acquire: Acquire) -> bool:
    """Return whether `acquire` reacquires the released lock with the same mode and TTL."""
    spec, hold = acquire.spec, release.hold
    return (
        spec == release.acquire.spec and spec.mode is hold.mode and spec.ttl_ms == hold.lease.ttl_ms
    )
