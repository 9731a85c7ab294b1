"""Helpers that make a client's session fail."""

from typing import Any

import pytest

from broker.client.session import io_thread


def nested() -> list[Any]:
    """Return a list nested 5,000 levels deep."""
    inner: list[Any] = []
    for _ in range(5000):
        inner = [inner]
    return inner


def give_up_after(monkeypatch: pytest.MonkeyPatch, step: str, ms: int) -> None:
    """Let a client give up `ms` after its I/O thread first calls the method `step`.

    No attempt times out before that, so a suspended process still reaches the step.
    """
    method = getattr(io_thread.IoThread, step)

    def start_countdown(io: io_thread.IoThread, *args: Any, **options: Any) -> None:
        method(io, *args, **options)
        io._give_up_at = min(io._give_up_at, io_thread._now_ms() + ms)

    monkeypatch.setattr(io_thread.IoThread, step, start_countdown)
    monkeypatch.setattr(io_thread, "CONNECT_MS", 60_000)
    monkeypatch.setattr(io_thread, "WELCOME_MS", 60_000)
