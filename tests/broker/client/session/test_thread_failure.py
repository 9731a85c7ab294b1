"""Tests that an unexpected error in the I/O thread reaches the log and every waiting caller."""

import sys

import pytest

from broker.client import Client
from broker.client.session.calls import Call
from broker.errors import Unavailable
from tests.broker.client.loopback import Loopback
from tests.support.cluster import eventually


def bug(*_):
    raise KeyError("a bug")


@pytest.mark.parametrize("command", [bug, sys.exit])
def test_call_fails_if_its_own_command_ends_the_thread(command, caplog):
    with Loopback() as node, Client(node.url) as client:
        io, call = client.io_thread(), Call()
        io.submit(command, call)
        with pytest.raises(Unavailable, match="I/O thread failed"):
            io.wait(call, 10)
        eventually(lambda: "raftmq-client failed" in caplog.text, 10, "the log record")


def test_call_fails_if_its_response_ends_the_thread(monkeypatch):
    with Loopback() as node, Client(node.url) as client:
        first = client.results.put_nowait("key", b"value")
        first.wait(10)
        monkeypatch.setattr(type(first), "resolve", bug)
        with pytest.raises(Unavailable, match="I/O thread failed"):
            client.results.put_nowait("key", b"value").wait(10)


@pytest.mark.parametrize("step", ["fail", "ended"])
def test_callers_are_woken_if_the_cleanup_fails_too(step, monkeypatch):
    with Loopback() as node, Client(node.url) as client:
        io = client.io_thread()
        monkeypatch.setattr(type(io.core.parts[0]), step, bug)
        node.still = True
        put = client.results.put_nowait("key", b"value")
        io.submit(bug)
        io.wait(io.ended, 10)
        with pytest.raises(Unavailable, match="I/O thread failed"):
            put.wait(10)
