"""Tests that a session's event file descriptor is readable whenever an event is pending."""

import select
from types import SimpleNamespace

from broker.client.queues.deliveries import ConsumerCancelled
from broker.client.queues.events import Events


class Interrupted:
    """A wake-up signal that calls `between` just before it is first cleared."""

    def __init__(self, signal, between) -> None:
        self.fd, self.set = signal.fd, signal.set
        self._signal, self._between = signal, between

    def clear(self) -> None:
        between, self._between = self._between, lambda: None
        between()
        self._signal.clear()


def test_descriptor_signals_next_event_after_race_between_take_and_announce() -> None:
    """The application takes an event that the session's thread is about to announce."""
    io = SimpleNamespace(error=None, check=lambda: None)
    events = Events()
    fd = events.fileno(io)
    events.add(ConsumerCancelled(None))
    events._ready = Interrupted(events._ready, events.announce)
    assert events.take(io) is not None

    events.add(ConsumerCancelled(None))
    events.announce()
    assert select.select([fd], [], [], 0)[0], (
        "the application would wait, although there is an event"
    )
    assert events.take(io) is not None
