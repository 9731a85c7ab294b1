"""Distributed locks and reader-writer locks with fencing tokens.

    FREE --acquire--> VALID --deadline passes without a renewal--------> JEOPARDY --renewed--> VALID
                        |  \\--release--> FREE                              |
                        +--lease expired, lock broken, session ended--------+--> EXPIRED

Fencing tokens protect against a holder that stalls: each grant has a higher token than all earlier
ones, and the protected resource must reject any token lower than the highest it has seen.

    lock = client.lock("stock/17", ttl=10.0)
    with lock:
        ...                            # may run for any time; the client renews the lease
        store.write(value, token=lock.check())
"""

from collections.abc import Callable
from functools import partial

from broker.client.locks.base_lock import BaseLock, Own, Wait
from broker.client.locks.calls import HeldLock, OnLoss
from broker.client.session.awaiting import run
from broker.client.session.io_thread import IoThread
from broker.wire.locks import Mode


class Lock(BaseLock):
    """A reentrant distributed lock, created by `Client.lock`.

    Threads and greenlets may share the object, and each is a separate owner.

    An owner that holds the lock can acquire it again, through any of the client's objects for this
    lock, and receives the same token. The lock is freed when every acquisition has been released.
    The lease and TTL of the first acquisition apply throughout.
    """

    def acquire(self, wait: Wait = Own) -> int:
        """Acquire the lock and return its fencing token.

        If the call fails or is interrupted, it leaves no acquisition or pending request behind.

        Args:
            wait: Seconds to wait for the lock, or None for no limit. 0 fails if the lock is busy,
                waiting only for the cluster's response (up to the client's `timeout`). Defaults to
                the `wait` that this object was created with.

        Raises:
            LockTimeout: The lock was not granted in time.
            Deadlock: Waiting for the lock would deadlock.
            PreconditionFailed: This owner holds the lock in shared mode and requested exclusive
                mode (use `upgrade` instead), or the lock is in use with incompatible settings, for
                example as a semaphore with a different limit.
        """
        guard = run(self._guarded_acquire(self._agent(), wait))
        token = guard.hold.token
        guard.kept = True
        return token

    def acquired(self, wait: Wait = Own) -> Lock:
        """Acquire the lock as `acquire` does, and return a `Lock` bound to this grant.

        The returned object ignores later grants to the same owner. Do not use it in a `with`
        statement, which would acquire the lock a second time.
        """
        guard = run(self._guarded_acquire(self._agent(), wait))
        one = self._bound_to(guard.hold)
        guard.kept = True
        return one

    def release(self) -> None:
        """Release this owner's most recent acquisition.

        If the lock is guaranteed to be held, this returns immediately and the release completes in
        the background. With `confirm`, it waits until the cluster has released the lock.

        Raises:
            LockLost: The lock was lost, or may have been lost, before the release.
            NotHolder: This owner has not acquired the lock through this object.
            DeadlineExceeded: The call had to wait and the cluster did not respond within the
                client's `timeout`. The client releases the lock as soon as it can.
        """
        run(self._release_and_wait(self._agent()))

    def upgrade(self, wait: Wait = Own) -> int:
        """Upgrade from shared to exclusive mode and return the new fencing token.

        An upgrade takes priority over all waiting requests. `wait` works as in `acquire`. After
        either error below, the lock is still held in shared mode.

        Raises:
            Deadlock: Another holder is also waiting to upgrade, so one must release first.
            LockTimeout: The upgrade was not granted in time.
        """
        return run(self._change_mode(self._agent(), Mode.EXCLUSIVE, wait))

    def downgrade(self) -> int:
        """Downgrade from exclusive to shared mode and return the unchanged fencing token.

        Other owners can then acquire the lock in shared mode.
        """
        return run(self._change_mode(self._agent(), Mode.SHARED, self._session.timeout))

    def __enter__(self) -> Lock:
        guard = run(self._guarded_acquire(self._agent(), Own, for_block=True))
        guard.kept = True  # not a method call, so no interrupt can occur before the block
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        """Release the lock. Raise `LockLost` if it was lost during the block.

        The error keeps the caller from assuming that the block was protected. If the block itself
        raised an exception, that exception propagates with a note about the failed release.
        """
        run(self._exit_block(error))

    def _listener(self, io: IoThread, on_lost: Callable[..., object]) -> OnLoss:
        call, lock_of = io.platform.background_runner("raftmq-lock-lost"), self._lost_lock_factory()

        def notify(hold: HeldLock, reason: str) -> None:
            on_lost(lock_of(hold), reason)

        return lambda hold, reason: call(partial(notify, hold, reason))


class RWLock[AnyLock]:
    """A reader-writer lock, created by `Client.rwlock`.

    It is held by any number of readers or by one writer. A waiting writer takes priority over
    readers that arrive later.
    """

    def __init__(self, name: str, make: Callable[[Mode], AnyLock]) -> None:
        self.name = name
        self._make = make

    def read(self) -> AnyLock:
        """Return a lock object that acquires in shared mode. Its holder can call `upgrade`."""
        return self._make(Mode.SHARED)

    def write(self) -> AnyLock:
        """Return a lock object that acquires in exclusive mode. Its holder can call `downgrade`."""
        return self._make(Mode.EXCLUSIVE)
