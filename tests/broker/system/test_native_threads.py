"""Tests of native threads and locks."""

import re
import subprocess
import sys
from types import ModuleType

import pytest

from broker.system.native_threads import green_library
from tests.support.cluster import ROOT


@pytest.mark.parametrize("name", ["gevent.monkey", "eventlet.patcher"])
def test_partly_imported_library_counts_as_unpatched(monkeypatch, name):
    monkeypatch.setitem(sys.modules, name, ModuleType(name))
    assert green_library() == ""


def test_child_with_the_process_id_of_its_parent_is_reset():
    """PID 1 of a container can fork PID 1 of a new namespace."""
    program = """
import os
os.getpid = lambda: 1
from broker.system.native_threads import after_fork
after_fork(lambda: os.write(1, b"reset"))
os.wait() if os.fork() else os._exit(0)
"""
    assert subprocess.check_output([sys.executable, "-c", program], timeout=30) == b"reset"


@pytest.mark.parametrize(
    "start", ["start_thread(*job)", "daemon_thread(*job).start()", "start_timer(60, *job)"]
)
def test_fork_warns_only_about_the_threads_of_the_application(start):
    program = f"""
import os, threading, warnings
from broker.system.background import start_timer
from broker.system.native_threads import daemon_thread, start_thread

def fork():
    try:
        os.wait() if os.fork() else os._exit(0)
        print("quiet")
    except DeprecationWarning:
        print("warned")

job = threading.Event().wait, "raftmq-test"
{start}
fork()
warnings.simplefilter("error")
fork()
threading.Thread(target=threading.Event().wait, daemon=True).start()
fork()
"""
    said = subprocess.check_output([sys.executable, "-Werror", "-c", program], timeout=30)
    assert said.split() == [b"quiet", b"quiet", b"warned"]


def test_threads_in_the_processes_of_applications_are_named_as_ours():
    """A `with` block joins its executor, so those threads are gone when their starter forks."""
    starters = re.compile(
        r"(?<!with )\b(?:start_thread|daemon_thread|start_timer|call_in_thread|background_runner"
        r'|DelayedCalls|Offloader|ThreadPoolExecutor)\(.*?"([^"]*)"[^"]*$',
        re.MULTILINE,
    )
    names = [
        name
        for package in ("broker/client", "broker/system", "kombu_transport", "raftmq")
        for path in (ROOT / package).rglob("*.py")
        for line in path.read_text("utf-8").splitlines()
        for name in starters.findall(line)
    ]
    assert "raftmq-chords" in names
    assert [name for name in names if not name.startswith("raftmq")] == []
