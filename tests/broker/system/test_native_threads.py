"""Tests of native threads and locks."""

from __future__ import annotations

import sys
from types import ModuleType

import pytest

from broker.system.native_threads import green_library


@pytest.mark.parametrize("name", ["gevent.monkey", "eventlet.patcher"])
def test_partly_imported_library_counts_as_unpatched(monkeypatch, name):
    monkeypatch.setitem(sys.modules, name, ModuleType(name))
    assert green_library() == ""
