"""Tests that a forked child neither loses a signal in a fork handler nor skips a reset."""

import json
import subprocess
import sys

import pytest

from tests.support.cluster import ROOT

pytestmark = pytest.mark.slow

PROGRAM = """
import _thread, json, os, signal, sys, weakref
from contextlib import suppress
from functools import partial
from billiard.common import reset_signals

def send_at(point):
    if case.get("point") == point:
        signal.raise_signal(case.get("signal", signal.SIGTERM))

def reset():
    send_at("reset")
    weakref.finalize(set(), send_at, "finalizer")
    1 / (case.get("point") != "error")

is_reset = []
os.register_at_fork(after_in_child=partial(send_at, "earlier handler"))
# If this signal has a handler, it is left pending, because no bytecode runs.
os.register_at_fork(after_in_child=partial(_thread.interrupt_main, signal.SIGALRM))

from broker.system.native_threads import after_fork
import kombu_transport.transport

after_fork(reset)
after_fork(partial(is_reset.append, True))

def run_case():
    if case.get("handler") == "own":
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(7))
    elif case.get("handler") == "returning":
        signal.signal(signal.SIGTERM, lambda *_: None)
    else:
        reset_signals()
    signal.signal(signal.SIGINT, signal.default_int_handler)
    if case.get("point") == "parent":
        with suppress(SystemExit):
            send_at("parent")
    if case.get("point") == "entry":
        signal.signal(signal.SIGALRM, signal.getsignal(signal.SIGTERM))
    is_reset.clear()
    signal.pthread_sigmask(signal.SIG_SETMASK, [signal.SIGUSR2])
    if not (pid := os.fork()):
        is_restored = signal.pthread_sigmask(signal.SIG_BLOCK, []) == {signal.SIGUSR2}
        os._exit(100 if is_reset == [True] and is_restored else 101)
    return status_of(pid)

def status_of(pid):
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])

statuses, case = {}, {}
for name, each in json.loads(sys.argv[1]).items():
    if not (pid := os.fork()):
        case = each
        os._exit(run_case())
    statuses[name] = status_of(pid)
print(json.dumps(statuses))
"""

RUNS = 100
"""The exit status of a child that continues, after all resets and with its parent's signal mask."""

CASES = {
    "no signal": ({}, RUNS),
    "failing reset": ({"point": "error"}, RUNS),
    "pool process, in a reset": ({"point": "reset"}, 15),
    "pool process, in an earlier handler": ({"point": "earlier handler"}, 15),
    "pool process, between handlers": ({"point": "entry"}, 15),
    "pool process that was terminated before": ({"point": "parent"}, RUNS),
    "own handler, in a reset": ({"handler": "own", "point": "reset"}, 7),
    "own handler, in a finalizer": ({"handler": "own", "point": "finalizer"}, 7),
    "own handler, between handlers": ({"handler": "own", "point": "entry"}, RUNS),
    "handler that returns": ({"handler": "returning", "point": "reset"}, RUNS),
    "Ctrl-C": ({"signal": 2, "point": "reset"}, 1),
}


def test_forked_child_exits_on_signal_or_is_fully_reset():
    cases = json.dumps({name: case for name, (case, _) in CASES.items()})
    statuses = json.loads(subprocess.check_output([sys.executable, "-c", PROGRAM, cases], cwd=ROOT))
    assert statuses == {name: status for name, (_, status) in CASES.items()}
