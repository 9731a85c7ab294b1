"""Simulated client that times its leases with its own clock and can be suspended.

A pause may outlast the leases. Incoming frames and scheduled actions are deferred until it ends.
"""

from collections.abc import Callable
from typing import Any

from tests.simulation.client import POLL_MS, SimClient
from tests.simulation.steady_clock import SteadyClock

BEAT_MS = 20.0


class TimedClient(SimClient):
    """Simulated process with its own clock. Its replacements after a crash keep the same `name`."""

    def __init__(self, *arguments: Any, **named: Any) -> None:
        self.peace = False
        self.paused = False
        self._waiting: list[Callable[[], None]] = []  #: actions deferred until the pause ends
        world = arguments[1]
        self.clock = SteadyClock(world)
        self.clock.set_pace(1 + world.random_stream(f"{arguments[0]}/clock").uniform(-0.009, 0.009))
        super().__init__(*arguments, **named)
        self._beat()

    def kill(self) -> None:
        self.paused = False
        self._waiting.clear()
        super().kill()

    def pause(self, for_ms: float) -> bool:
        """Suspend the client for `for_ms`. Return False if it is already suspended."""
        if self.paused:
            return False
        self._world.note(f"{self.name} is paused")
        self.paused = True
        self._world.after(for_ms, self.resume)
        return True

    def resume(self) -> None:
        """Resume the client and run the deferred frames and actions in order."""
        if not self.paused:
            return
        self._world.note(f"{self.name} resumes")
        self.paused = False
        waiting, self._waiting = self._waiting, []
        for act in waiting:
            self._awake(act)

    def _later(self, delay_ms: float, act: Callable[[], None]) -> None:
        """Schedule an action, deferring it if the client is suspended at that time."""
        self._world.after(delay_ms, lambda: self._awake(act))

    def _awake(self, act: Callable[[], None]) -> None:
        if self.paused:
            self._waiting.append(act)
        else:
            act()

    def _beat(self) -> None:
        """Poll the session core regularly, so that its timers fire with little delay."""
        if self.stopped:
            return
        if not self.paused:
            self._transmit()
        self._world.after(BEAT_MS, self._beat)

    def _poll(self) -> None:
        if self.paused:
            self._world.after(POLL_MS, self._poll)
        else:
            super()._poll()

    def receive(self, identity: bytes, frame: bytes) -> None:
        if self.paused:
            self._waiting.append(lambda: self.receive(identity, frame))
        else:
            super().receive(identity, frame)


class Callback:
    """Callback that runs a function when a call completes."""

    def __init__(self, act: Callable[[], None]) -> None:
        self.set = act
