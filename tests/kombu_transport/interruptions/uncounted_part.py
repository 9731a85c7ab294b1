"""Makes a pool process crash before it counts a chord's part, and its worker fail to, twice.

The part's name selects the worker's failure in `FAULTS`. The second one reaches the finalizer.
"""

import os
import signal

from broker.client.results import Results
from broker.errors import DeadlineExceeded, ResourceExhausted
from kombu_transport.results.chords import ChordMixin
from tests.kombu_transport.interruptions.app import FOLDER

FAULTS = {
    "outage-while-counting": ("chord_part", DeadlineExceeded("outage")),
    "full-shard": ("chord_part", ResourceExhausted("too many chords")),
    "outage-while-collecting": ("chord_values", DeadlineExceeded("outage")),
}

_count_part, _main_pid = ChordMixin._count_part, os.getpid()


def fail_twice(method, error):
    original = getattr(Results, method)

    def fail(*_, **__):
        setattr(Results, method, following.pop(0))
        raise error

    following = [fail, original]
    setattr(Results, method, fail)


def count_part(backend, request, state, result):
    if os.getpid() != _main_pid:
        backend.settle()
        os.kill(os.getpid(), signal.SIGKILL)
    if fault := FAULTS.pop(result, None):
        fail_twice(*fault)
    _count_part(backend, request, state, result)


if FOLDER in os.environ:
    ChordMixin._count_part = count_part
