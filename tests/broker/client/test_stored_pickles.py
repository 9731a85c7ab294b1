"""Tests that the client's results still load if an earlier release pickled them.

`stored_pickles.json` has the return values of client calls, pickled by the commit in each key.
"""

import json
import pickle
import subprocess
import sys
from base64 import b64decode
from pathlib import Path

import pytest

from tests.support.cluster import python_environment

PICKLES = json.loads(Path(__file__).with_name("stored_pickles.json").read_text())
CHECKS = {
    "declare_queue": lambda queue: (queue.name, queue.consumers) == ("orders", 1),
    "policies": lambda policy: policy.settings == {"max-length": 100},
    "cache.stats": lambda stats: (stats.keys, stats.misses) == (1, 1),
    "message": lambda message: (message.task, message.holder.node) == ("shop.add", "n1"),
    "browse": lambda page: page.messages[0].timeline[0].what == "published",
    "revoke_tasks": lambda revoked: revoked.removed == 0,
    "locks.show": lambda lock: (lock.name, lock.holders[0].by.node) == ("report", "n1"),
    "locks.list": lambda page: page.locks[0].mode == "exclusive",
    "locks.waits": lambda waits: waits.edges == [],
    "caches.show": lambda cached: (cached.key, cached.sharers[0].by.node) == ("a", "n1"),
    "caches.count": lambda cache: (cache.cache, cache.keys) == ("prices", 1),
    "tasks.numbers": lambda numbers: numbers.total.runs == 0,
}


@pytest.mark.parametrize("name", PICKLES)
def test_pickled_result_loads(name: str) -> None:
    assert CHECKS[name.split()[1]](pickle.loads(b64decode(PICKLES[name])))


@pytest.mark.parametrize("name", ["70b00d3 message", "ea1ab1a6 tasks.numbers"])
def test_pickle_loads_before_anything_is_imported(name: str) -> None:
    command = [sys.executable, "-c", "import pickle, sys; pickle.load(sys.stdin.buffer)"]
    subprocess.run(command, input=b64decode(PICKLES[name]), env=python_environment(), check=True)
