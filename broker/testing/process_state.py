"""Undoes what a worker does to the process of a test, which Celery assumes to be the worker's own.

Only the worker's changes are undone. Restoring a snapshot would also bring back those of other
fixtures, such as `monkeypatch` and `caplog`, that have ended earlier.
"""

import logging
import os
import signal
import warnings
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, NamedTuple
from unittest import mock

from celery import _state
from celery.app.log import Logging
from celery.worker import state
from kombu.asynchronous import get_event_loop, set_event_loop
from kombu.utils import encoding

from kombu_transport.runtime import shared_memory
from kombu_transport.worker.revocations import forget_revocations


class _LoggerState(NamedTuple):
    handlers: tuple[logging.Handler, ...] = ()
    level: int = logging.NOTSET
    propagate: bool = True
    disabled: bool = False


def _loggers() -> dict[logging.Logger, _LoggerState]:
    return {
        each: _LoggerState(tuple(each.handlers), each.level, each.propagate, each.disabled)
        for each in (logging.root, *logging.root.manager.loggerDict.copy().values())
        if isinstance(each, logging.Logger)
    }


@contextmanager
def undoing_environment(undo: ExitStack) -> Iterator[None]:
    """Have `undo` restore the environment variables that the block changes."""
    before = dict(os.environ)
    try:
        yield
    finally:
        for name in {name for name, _ in before.items() ^ os.environ.items()}:
            if name in before:
                undo.callback(os.environ.__setitem__, name, before[name])
            else:
                undo.callback(os.environ.pop, name, None)


@contextmanager
def undoing_start(app: Any, undo: ExitStack, *, sets_level: bool) -> Iterator[None]:
    """Have `undo` revert the start of a worker in the block. Pytest keeps capturing meanwhile.

    `sets_level` is whether the test has chosen the worker's log level.
    """
    undo.callback(_state.set_default_app, _state.default_app)
    undo.callback(_state._set_current_app, _state._tls.current_app)
    undo.callback(set_event_loop, get_event_loop())
    undo.callback(setattr, Logging, "_setup", Logging._setup)
    undo.callback(encoding.set_default_encoding_file, encoding.get_default_encoding_file())
    setup = app.log.setup

    def set_up_logging(*args: Any, **options: Any) -> Any:
        with _undoing_logging(undo, sets_level=sets_level), _keeping_warnings():
            return setup(*args, **options)

    with (
        undoing_environment(undo),
        _undoing_signals(undo),
        mock.patch.object(app.log, "setup", set_up_logging),
    ):
        yield


@contextmanager
def _undoing_signals(undo: ExitStack) -> Iterator[None]:
    before = {number: signal.getsignal(number) for number in signal.valid_signals()}
    try:
        yield
    finally:
        for number, handler in before.items():
            if signal.getsignal(number) is not handler:
                undo.callback(signal.signal, number, handler)


@contextmanager
def _undoing_logging(undo: ExitStack, *, sets_level: bool) -> Iterator[None]:
    """Let Celery set up logging as usual, and then put back the handlers that it has removed."""
    before = _loggers()
    capturing = before[logging.root].handlers
    known = {handler for each in before.values() for handler in each.handlers}
    try:
        yield
    finally:
        for logger, new in _loggers().items():
            if new == (old := before.get(logger, _LoggerState())):
                continue
            undo.callback(vars(logger).update, propagate=old.propagate, disabled=old.disabled)
            if new.level != old.level:
                if sets_level or logger.name not in ("root", "celery.task"):
                    undo.callback(logger.setLevel, old.level)
                else:
                    logger.setLevel(old.level)
            is_cut_off = old.propagate and not new.propagate  # as the loggers of tasks are
            for handler in (*old.handlers, *(capturing if is_cut_off else ())):
                logger.addHandler(handler)
            for handler in set(logger.handlers).difference(old.handlers):
                if handler not in known:
                    undo.callback(handler.close)
                undo.callback(logger.removeHandler, handler)


@contextmanager
def _keeping_warnings() -> Iterator[None]:
    """Celery changes the warning filters, and redirects warnings from pytest to the log."""
    show = warnings.showwarning
    with warnings.catch_warnings():
        try:
            yield
        finally:
            if warnings.showwarning is not show:
                logging.captureWarnings(False)


def forget_tasks() -> None:
    """Clear what the workers of this process share, so that a revocation ends with its test."""
    forget_revocations()
    state.successful_requests.clear()
    state.total_count.clear()
    state.all_total_count[:] = [0]
    state.should_stop = None  # set by a `shutdown` command
    if (memory := shared_memory.current) is not None:
        memory.stop_flag[0] = 0
