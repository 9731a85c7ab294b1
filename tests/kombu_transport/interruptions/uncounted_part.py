"""Makes a pool process crash before it counts a chord's part, and its worker fail to, once."""

import os
import signal

from kombu_transport.errors import ResultsUnavailable
from kombu_transport.results.chords import ChordMixin
from tests.kombu_transport.interruptions.app import FOLDER

_count_part, _main_pid, _errors = (
    ChordMixin._count_part,
    os.getpid(),
    [ResultsUnavailable("outage")],
)


def count_part(backend, *args):
    if os.getpid() != _main_pid:
        backend.settle()
        os.kill(os.getpid(), signal.SIGKILL)
    if _errors:
        raise _errors.pop()
    _count_part(backend, *args)


if FOLDER in os.environ:
    ChordMixin._count_part = count_part
