"""Inspects the coroutine of a worker's async task: where it is, and whether it is stuck."""

import sys
import time
from collections.abc import Iterator
from types import FrameType
from typing import Any, Final

from kombu_transport.runtime.async_runs import (
    BLOCKED_S,
    AsyncRun,
    Process,
    SteppedCoroutine,
    is_async,
    run_of,
)

STEP_CODE: Final = SteppedCoroutine.step.__code__


def has_coroutine(request: Any) -> bool:
    """Return whether a run has started that the worker stops itself, because its pool cannot."""
    lifecycle = request.raftmq.lifecycle
    is_here = lifecycle is not None and lifecycle.runs_in_process and bool(request.time_start)
    return is_here and is_async(request.task)


def blocker_of(run: AsyncRun) -> AsyncRun | None:
    """Return the other run that keeps this one from continuing."""
    step = Process.step
    if step is None or step.run is run or time.monotonic() - step.started_at < BLOCKED_S:
        return None
    return step.run


def is_stuck(message: Any, limit_s: float) -> bool | None:
    """Return whether a run has blocked the loop or ignored its cancellation for `limit_s`.

    The result is False for a run that waits for a blocked loop, and None if it is unknown.
    """
    if (run := run_of(message)) is None:
        return None
    if blocker_of(run) is not None:
        return False
    step = Process.step
    starts = run.stopped_at, step.started_at if step and step.run is run else None
    return any(time.monotonic() - at >= limit_s for at in starts if at is not None) or None


def with_coroutine(frames: list[FrameType]) -> tuple[list[FrameType], str]:
    """Replace a thread's wait for a coroutine with that coroutine's frames, and add a note.

    Frames are listed outermost first. Those of a blocking call in the thread come last.
    """
    at = next((at for at, each in enumerate(frames) if each.f_code is AsyncRun.wait.__code__), None)
    if at is None:
        return frames, ""
    run, step = frames[at].f_locals["self"], Process.step
    if step is not None and step.run is run and (running := _frames_of_step()):
        is_blocking = time.monotonic() - step.started_at >= BLOCKED_S
        return frames[: at - 1] + running, "The task is blocking the event loop." * is_blocking
    served, note = with_coroutine([each for each in frames[at:] if not _is_own(each)])
    if (blocker := blocker_of(run)) is not None and (caller := blocker.caller) and caller.tasks:
        task, request = caller.tasks[0]
        note = f"The event loop is blocked by task {task.name}[{request.id}]."
    return [*frames[: at - 1], *_awaiting(run.coroutine), *served], note


def _frames_of_step() -> list[FrameType]:
    frames, frame = [], sys._current_frames().get(Process.thread)
    while frame is not None and frame.f_code is not STEP_CODE:
        frames.append(frame)
        frame = frame.f_back
    return [] if frame is None else [each for each in reversed(frames) if not _is_own(each)]


def _is_own(frame: FrameType) -> bool:
    return frame.f_code.co_filename == STEP_CODE.co_filename


def _awaiting(awaited: Any) -> Iterator[FrameType]:
    while frame := getattr(awaited, "cr_frame", None) or getattr(awaited, "gi_frame", None):
        yield frame
        awaited = getattr(awaited, "cr_await", None) or getattr(awaited, "gi_yieldfrom", None)
