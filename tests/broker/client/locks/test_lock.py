"""Tests that `Lock` objects track their holds correctly, even when interrupted."""

import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from types import FrameType
from typing import Any, cast

import pytest

import broker.client.locks.acquisitions
import broker.client.locks.base_lock
import broker.client.locks.deadline
import broker.client.locks.lock
from broker.client.client import Client
from broker.client.locks.calls import LockSpec, LockState
from broker.client.locks.lock import Lock
from broker.errors import DeadlineExceeded, LockLost, LockTimeout, NotHolder, ResourceExhausted
from broker.wire.locks import Mode
from tests.broker.client.locks.simulated_lock_clients import SESSION, SimulatedLockClients, command
from tests.support.cluster import eventually

pytestmark = pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
"""An interrupt may arrive between the creation of a coroutine and its first step."""

LIBRARY = {
    module.__file__
    for module in (
        broker.client.locks.lock,
        broker.client.locks.acquisitions,
        broker.client.locks.base_lock,
        broker.client.locks.deadline,
        broker.client.session.session,
    )
}


@pytest.fixture
def town() -> SimulatedLockClients:
    return SimulatedLockClients()


def make(
    town: SimulatedLockClients, name: str = "a", mode: Mode = Mode.EXCLUSIVE, **how: Any
) -> Lock:
    wish = LockSpec("", name, mode, 0, 10_000)
    return Lock(cast("Client", town), wish, **how)


def in_thread(call: Callable[[], object]) -> object:
    """Run `call` in a new thread and return its result or the exception that it raised."""
    found: list[object] = []

    def run() -> None:
        try:
            found.append(call())
        except Exception as error:  # noqa: BLE001 - returned to the caller
            found.append(error)

    thread = threading.Thread(target=run)
    thread.start()
    thread.join()
    return found[0]


def test_shared_lock_object_tracks_holds_per_thread(town: SimulatedLockClients) -> None:
    lock = make(town)
    token = lock.acquire()
    assert isinstance(in_thread(lambda: lock.acquire(wait=0)), LockTimeout)
    assert isinstance(in_thread(lock.check), NotHolder)
    assert isinstance(in_thread(lock.release), NotHolder)
    assert in_thread(lambda: lock.state) is LockState.FREE
    assert lock.check() == token
    lock.release()
    assert cast(int, in_thread(lock.acquire)) > token
    assert lock.state is LockState.FREE and town.held == 1


def test_inner_block_does_not_restore_lost_outer_hold(town: SimulatedLockClients) -> None:
    """The inner block acquires the lock again, but the outer hold stays lost."""
    lock = make(town)
    with pytest.raises(LockLost) as caught, lock:  # noqa: PT012 - the block is under test
        outer = lock.token
        town.break_("a")
        with lock:
            assert lock.check() > outer
        assert lock.token == outer and lock.state is LockState.EXPIRED
        with pytest.raises(LockLost):
            lock.check()
    assert caught.value.token == outer and caught.value._is_broken
    assert lock.state is LockState.FREE and town.held == 0


def test_lock_loss_does_not_mask_exception_from_block(town: SimulatedLockClients) -> None:
    with pytest.raises(KeyError) as caught, make(town):  # noqa: PT012 - as above
        town.break_("a")
        raise KeyError("mine")
    (note,) = caught.value.__notes__
    assert "an operator released it" in note


def test_lock_objects_with_same_owner_share_one_hold(town: SimulatedLockClients) -> None:
    first, second = make(town), make(town)
    assert first.acquire() == second.acquire()
    first.release()
    assert second.held and not first.held and town.held == 1
    second.release()
    assert town.held == 0


def test_threads_sharing_owner_id_each_release_their_own_acquisition(
    town: SimulatedLockClients, monkeypatch: pytest.MonkeyPatch
) -> None:
    lock = make(town, owner=5)
    lock.acquire()
    assert in_thread(lock.acquire) == lock.token
    submit = town.submit

    def submit_while_the_other_releases(act: Any, *arguments: Any) -> None:
        monkeypatch.setattr(town, "submit", submit)
        submit(act, *arguments)
        assert in_thread(lock.release) is None
        assert lock.held and town.held == 1

    monkeypatch.setattr(town, "submit", submit_while_the_other_releases)
    lock.release()
    assert town.held == 0 and lock.state is LockState.FREE
    assert isinstance(in_thread(lock.release), NotHolder)


def test_timeout_leaves_no_waiter_or_hold(town: SimulatedLockClients) -> None:
    town.take("a")
    lock = make(town)
    with pytest.raises(LockTimeout, match="other clients hold it") as caught:
        lock.acquire(wait=3)
    assert town.machine.registry.waiters == 0 and len(town.requests) == 0, (
        f"leaked while the error is referenced: {caught}"
    )
    with pytest.raises(LockTimeout, match="is busy"):
        lock.acquire(wait=0)
    town.busy = True
    with pytest.raises(LockTimeout, match="the cluster did not confirm"):
        lock.acquire(wait=3)
    town.release_other("a")
    town.busy = False
    town.work()
    assert len(town.requests) == 0 and town.held == 0, "the late grant was not released"


def test_lock_is_reacquired_if_deadline_passes_before_grant_is_used(
    town: SimulatedLockClients, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The caller was suspended between receiving the grant and using it."""
    late = [town.requests.now_ms() + 60_000]
    monkeypatch.setattr(
        broker.client.locks.base_lock,
        "lease_clock",
        lambda: late.pop() if late else town.requests.now_ms(),
    )
    lock = make(town)
    token = lock.acquire()
    assert not late and town.held == 1 and lock.check() == token
    lock.release()
    assert town.held == 0


def test_lock_in_jeopardy_fails_check_but_can_still_be_released(
    town: SimulatedLockClients, monkeypatch: pytest.MonkeyPatch
) -> None:
    lock = make(town)
    for is_busy in (False, True):
        lock.acquire()
        now = town.requests.now_ms()
        with monkeypatch.context() as patch:
            patch.setattr(
                broker.client.locks.base_lock, "lease_clock", lambda late=now + 9_891: late
            )
            assert lock.state is LockState.JEOPARDY and not lock.held
            with pytest.raises(LockLost, match=r"not renewed .* may hold it now or acquire it"):
                lock.check()
            town.busy = is_busy
            if is_busy:
                with pytest.raises(LockLost, match="may be lost"):
                    lock.release()
            else:
                lock.release()
                assert town.held == 0  # the release succeeded, so the lock was never lost


@pytest.mark.parametrize("mode", [Mode.SHARED, Mode.EXCLUSIVE])
def test_upgrade_waits_for_pending_downgrade(town: SimulatedLockClients, mode: Mode) -> None:
    """The downgrade either timed out itself or reverts an upgrade that timed out."""
    lock = make(town, mode=mode)
    with lock:
        town.busy = True
        with pytest.raises((LockTimeout, DeadlineExceeded)):
            lock.upgrade(wait=1) if mode is Mode.SHARED else lock.downgrade()
        if mode is Mode.SHARED:
            (late,) = town.sender.take(0)
            town.sender.resolve(late.seq, town.perform(command(late, SESSION)))
        with pytest.raises(LockTimeout):
            lock.upgrade(wait=1)
        town.busy = False
        town.work()
        assert lock.mode == "shared"
        token = lock.upgrade()
        found = town.machine.registry.lock("/", "", "a")
        assert found is not None and found.mode is Mode.EXCLUSIVE
        town.busy = True
        assert lock.upgrade(wait=1) == token, "a repeated upgrade needs no reply"


def test_release_waits_for_reply_only_if_confirm_option_is_set(
    town: SimulatedLockClients,
) -> None:
    lock = make(town)
    with lock:
        town.busy = True
    assert lock.state is LockState.FREE and town.held == 1
    town.busy = False
    town.work()
    assert town.held == 0
    confirmed = make(town, confirm=True)
    confirmed.acquire()
    town.busy = True
    with pytest.raises(DeadlineExceeded):
        confirmed.release()


def test_idle_leases_are_closed_to_stay_within_limit(town: SimulatedLockClients) -> None:
    """A client may have 64 leases per shard and keeps idle ones open for a while."""

    def lock(domain: int) -> Lock:
        return Lock(cast("Client", town), LockSpec(str(domain), "a", Mode.EXCLUSIVE, 0, 10_000))

    for domain in range(200):
        with lock(domain):
            pass
    held = [lock(domain) for domain in range(64)]
    for each in held:
        each.acquire()
    with pytest.raises(ResourceExhausted, match="64 leases"):
        lock(64).acquire()
    for each in held:
        each.check()
        each.release()


# --- interrupts at every instruction ----------------------------------------------------------


class Interrupt:
    """A tracer that raises `KeyboardInterrupt` before the nth instruction of the lock code."""

    def __init__(self, after: int) -> None:
        self.left = after
        self.hit = ""

    def _trace(self, frame: FrameType, event: str, _: object) -> Any:
        if frame.f_code.co_filename not in LIBRARY or "__del__" in callers(frame):
            return None  # Python only prints exceptions raised in a finalizer
        frame.f_trace_opcodes = True
        # Instructions without a line are generated to enter a handler and cannot be interrupted.
        if event == "opcode" and not self.hit and frame.f_lineno is not None:
            self.left -= 1
            if self.left < 0:
                self.hit = f"{frame.f_code.co_name}:{frame.f_lineno}"
                raise KeyboardInterrupt
        return self._trace

    def __enter__(self) -> Interrupt:
        self._before = sys.gettrace()
        sys.settrace(self._trace)
        return self

    def __exit__(self, *_: object) -> None:
        sys.settrace(self._before)


def callers(frame: FrameType) -> list[str]:
    before = frame.f_back
    return [frame.f_code.co_name, before.f_code.co_name if before is not None else ""]


def at_every_step(scene: Callable[[Interrupt], SimulatedLockClients]) -> int:
    """Run `scene` with an interrupt at each instruction in turn, and return their count."""
    steps = 0
    while True:
        interrupt = Interrupt(steps)
        scene(interrupt)
        if not interrupt.hit:
            return steps
        steps += 1


def known(lock: Lock) -> int:
    """Return the number of acquires that `lock` tracks and can release."""
    return len(lock._acquisitions)


@pytest.mark.parametrize("with_others", [False, True], ids=["free", "held"])
@pytest.mark.parametrize("late", [False, True], ids=["answered", "unanswered"])
def test_interrupted_acquire_leaks_nothing(late: bool, with_others: bool) -> None:
    def scene(interrupt: Interrupt) -> SimulatedLockClients:
        town = SimulatedLockClients()
        if with_others:
            town.take("a")
        lock = make(town)
        town.busy = late
        try:
            with interrupt:
                lock.acquire(wait=1)
        except KeyboardInterrupt, LockTimeout:
            pass
        else:
            lock.release()
        town.busy = False
        town.work()
        if with_others:
            town.release_other("a")
        if known(lock):  # acquire() was about to return
            assert interrupt.hit.startswith("acquire:"), interrupt.hit
            lock.release()
        assert (town.held, town.machine.registry.waiters, len(town.requests)) == (0, 0, 0), (
            interrupt.hit
        )
        return town

    assert at_every_step(scene) > 100


def test_interrupted_block_leaves_no_untracked_hold() -> None:
    """An interrupt before entry leaves no hold. After entry, any hold can still be released."""
    last_line = max(line for *_, line in Lock.__enter__.__code__.co_lines() if line)

    def scene(interrupt: Interrupt) -> SimulatedLockClients:
        town = SimulatedLockClients()
        lock, entered = make(town), False
        try:
            with interrupt, lock:
                entered = True
        except KeyboardInterrupt:
            pass
        # Python does not check for signals between the return of `__enter__` and the block.
        if not entered and interrupt.hit != f"__enter__:{last_line}":
            assert town.held == 0, interrupt.hit
        if known(lock):
            lock.release()
        assert (town.held, len(town.requests)) == (0, 0), interrupt.hit
        return town

    assert at_every_step(scene) > 150


@pytest.mark.slow
def test_garbage_collection_releases_hold_of_interrupted_block() -> None:
    """The interrupt may come just before `__exit__`. A hold from plain `acquire` is kept."""

    def scene(interrupt: Interrupt) -> SimulatedLockClients:
        town = SimulatedLockClients()
        with suppress(KeyboardInterrupt), interrupt, make(town):
            pass
        assert (town.held, len(town.requests)) == (0, 0), interrupt.hit
        return town

    assert at_every_step(scene) > 150
    town = SimulatedLockClients()
    make(town).acquire()
    assert town.held == 1


def test_on_lost_callback_does_not_keep_lock_object_alive(town: SimulatedLockClients) -> None:
    heard: list[int] = []
    lock = make(town, on_lost=lambda lock, _: heard.append(lock.token))
    lock.__enter__()
    del lock
    assert town.held == 0
    lock = make(town, on_lost=lambda lock, _: heard.append(lock.token))
    token = lock.acquire()
    del lock
    town.break_("a")
    eventually(lambda: heard == [token], 60, "the callback")


def test_finished_threads_leave_no_state_in_lock(town: SimulatedLockClients) -> None:
    lock = make(town)
    for _ in range(5):
        in_thread(lambda: lock.acquired().release())
    assert len(lock._acquisitions) == 0


def test_interrupt_in_inner_block_keeps_outer_hold(town: SimulatedLockClients) -> None:
    def scene(interrupt: Interrupt) -> SimulatedLockClients:
        town = SimulatedLockClients()
        lock = make(town)
        with lock:
            with suppress(KeyboardInterrupt), interrupt, lock:
                pass
            while known(lock) > 1:
                assert not interrupt.hit.startswith(("_submit:", "remove:")), interrupt.hit
                lock.release()
            lock.check()
        assert (town.held, len(town.requests)) == (0, 0), interrupt.hit
        return town

    assert at_every_step(scene) > 150


def test_interrupted_upgrade_reports_actual_mode() -> None:
    def scene(interrupt: Interrupt) -> SimulatedLockClients:
        town = SimulatedLockClients()
        lock = make(town, mode=Mode.SHARED)
        with lock:
            with suppress(KeyboardInterrupt), interrupt:
                lock.upgrade()
            found = town.machine.registry.lock("/", "", "a")
            assert found is not None
            assert found.mode.name.lower() == lock.mode, interrupt.hit
        assert town.held == 0
        return town

    assert at_every_step(scene) > 100
