"""Leader election: among several processes, the one that holds a named lock is the leader.

A candidate calls `campaign` to become the leader. The client then renews its lease in the
background until the leader resigns or loses the lock, at which point it can campaign again.

Each term of leadership has a higher fencing token than all earlier ones. If the leader is
partitioned from the cluster, `check` and `on_lost` report this before another candidate can be
elected. A process that is paused after `check` can still act too late, so resources that must
prevent this have to compare tokens.
"""

import os
import socket
from collections.abc import Callable
from typing import Any

from broker.client.locks.admin import Locks
from broker.client.locks.base_lock import BaseLock, Own, Wait
from broker.client.locks.calls import LockSpec, LockState
from broker.client.locks.lock import Lock
from broker.client.locks.owners import new_agent
from broker.client.session.awaiting import run
from broker.client.session.session import Session


class BaseLeadership[SomeLock: BaseLock]:
    """The non-blocking methods shared by `Leadership` and `AsyncLeadership`."""

    def __init__(self, lock: SomeLock) -> None:
        """Wrap `lock`, which must be bound to a single grant."""
        self.token = lock.token
        self._lock = lock

    @property
    def state(self) -> LockState:
        """The state of the leader's lock, which is `VALID` while the candidate is the leader.

        The states `FREE` (after resigning) and `EXPIRED` are final.
        """
        return self._lock.state

    @property
    def leads(self) -> bool:
        """Whether the candidate is guaranteed to be the leader right now."""
        return self.state is LockState.VALID

    def check(self) -> int:
        """Verify that the candidate is still the leader, and return its fencing token.

        The check is local. Call it before every external side effect.

        Raises:
            LockLost: Leadership was lost or may have been lost.
            NotHolder: The candidate has resigned.
        """
        return self._lock.check()

    async def _resign(self) -> None:
        try:
            await self._lock._release_and_wait(self._lock._agent())
        finally:
            await self._lock._release_all()

    async def _exit_block(self, error: BaseException | None) -> None:
        if self._lock.state is not LockState.FREE:
            try:
                await self._lock._exit_block(error)
            finally:
                await self._lock._release_all()


class Leadership(BaseLeadership[Lock]):
    """One term of leadership, which lasts until `resign` or the end of the `with` block."""

    def resign(self) -> None:
        """Give up leadership. Raise `LockLost` if it had already been lost."""
        run(self._resign())

    def __enter__(self) -> Leadership:
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        """Resign. Raise `LockLost` if leadership was lost during the block.

        An exception raised by the block takes precedence.
        """
        run(self._exit_block(error))


class Candidate[SomeLock: BaseLock, SomeLeadership: BaseLeadership[Any]]:
    """Base class for candidates in a leader election.

    All threads or tasks that share a candidate object count as a single lock owner.
    """

    _new_lock: type[SomeLock]
    _new_leadership: type[SomeLeadership]

    def __init__(
        self,
        client: Session,
        spec: LockSpec,
        *,
        on_lost: Callable[[SomeLeadership, str], object] | None = None,
    ) -> None:
        """Create a candidate. Its note defaults to the host name and process id."""
        self.name, self.domain = spec.name, spec.domain
        self._session, self._on_lost = client, on_lost
        spec = spec._replace(note=spec.note or f"{socket.gethostname()}:{os.getpid()}")
        # The bound method keeps this candidate alive for as long as `on_lost` may be called.
        lost = None if on_lost is None else self._notify_lost
        self._lock = self._new_lock(client, spec, owner=new_agent(), on_lost=lost, confirm=True)

    def _current_lock(self) -> SomeLock | None:
        """Return the lock object for the current term, or None if this is not the leader."""
        while (latest := self._lock.latest()) is not None:
            if latest.held:
                return latest
            latest.abandon()  # lost, but not yet released by the application
        return None

    def _leader_note(self) -> str | None:
        view = Locks(self._session.call).show(self.name, self.domain)
        return view.holders[0].note if view is not None and view.holders else None

    def _notify_lost(self, lock: SomeLock, reason: str) -> object:
        assert self._on_lost is not None
        return self._on_lost(self._new_leadership(lock), reason)


class Election(Candidate[Lock, Leadership]):
    """A candidate in a leader election, created by `Client.election`.

    All threads that use this object act as the same candidate.
    """

    _new_lock, _new_leadership = Lock, Leadership

    def campaign(self, wait: Wait = Own) -> Leadership:
        """Block until this candidate is elected, and return its `Leadership`.

        Return immediately if it is already the leader.

        Args:
            wait: Seconds to wait. By default, there is no limit.

        Raises:
            LockTimeout: Another candidate was still the leader after `wait` seconds.
        """
        return Leadership(self._current_lock() or self._lock.acquired(wait))

    def leader(self) -> str | None:
        """Return the `note` that identifies the current leader, or None if there is no leader."""
        return self._leader_note()

    def resign(self) -> None:
        """Give up leadership. Do nothing if this candidate is not the leader."""
        run(self._lock._release_all())
