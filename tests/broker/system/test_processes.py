"""Tests for the check whether a client's process has exited."""

import os
import socket
import subprocess
import sys

import pytest

from broker.system.processes import has_exited, pid_namespace

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs PID namespaces")


def test_only_missing_process_in_own_namespace_has_exited():
    host, namespace = socket.gethostname(), pid_namespace()
    with subprocess.Popen(["true"]) as child:
        pid = str(child.pid)
    assert has_exited(host, pid, namespace)
    assert not has_exited(host, str(os.getpid()), namespace)
    assert not has_exited(f"not-{host}", pid, namespace)
    assert not any(has_exited(host, pid, other) for other in ("another", "", None))


@pytest.mark.parametrize("pid", [None, "", "0", "seven", "9" * 30])
def test_invalid_process_id_is_no_evidence(pid):
    assert not has_exited(socket.gethostname(), pid, pid_namespace())
