"""Runs an old and a current client against each other and checks what they observed."""

import json
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from broker.client import Client
from tests.support.cluster import NODES, eventually, python_environment
from tests.support.warm_start import Process
from tests.upgrade import traffic
from tests.upgrade.earlier import MixedVersionCluster

ENDS_S = 90.0


class Programs:
    """An old and a current client process, each consuming what the other publishes."""

    def __init__(
        self,
        cluster: MixedVersionCluster,
        folder: Path,
        pause_s: float,
        urls: Mapping[str, str] | None = None,
    ) -> None:
        """Start both clients; `urls` maps "old" and "new" to a URL (default: the cluster's)."""
        folder.mkdir()
        self._pause_s = pause_s
        self._urls = urls or dict.fromkeys(("old", "new"), cluster.url)
        self._folder, self._stop = folder, folder / "stop"
        with Client(self._urls["new"]) as client:
            for name in ("old", "new"):
                client.declare_queue(traffic.QUEUE.format(name))
        self._running = {
            "old": self._start(cluster, "old", "new"),
            "new": self._start(cluster, "new", "old"),
        }
        marks = [folder / f"holds-{name}" for name in self._running]
        eventually(lambda: all(mark.exists() for mark in marks), traffic.START_S, "both programs")

    def _start(
        self, cluster: MixedVersionCluster, own: str, other: str
    ) -> Process | subprocess.Popen[bytes]:
        said = [self._urls[own], own, other, str(self._stop), str(self._pause_s)]
        words = [sys.executable, traffic.__file__, *said]
        with (self._folder / own).open("wb") as output:
            if own == "old":
                return cluster.run_earlier(words, self._folder, output)
            environment = python_environment()
            return NODES.start(words, cwd=self._folder, env=environment, output=output)

    def end(self) -> dict[str, Any]:
        """Stop both clients once all messages are consumed, and return their reports."""
        self._stop.touch()
        seen = {}
        for name, program in self._running.items():
            code = program.wait(ENDS_S)
            said = (self._folder / name).read_text()
            assert code == 0, said
            seen[name] = json.loads(said.splitlines()[-1])
        return seen


def assert_nothing_is_lost(seen: dict[str, Any]) -> None:
    """Assert that all messages, tasks and results arrived exactly once and in order."""
    faults = [fault for program in seen.values() for fault in program["faults"]]
    assert not faults, "\n".join(faults)
    for own, other in (("old", "new"), ("new", "old")):
        assert seen[own]["consumed"] == list(range(len(seen[other]["confirmed"])))
        assert len(seen[own]["confirmed"]) > 10
        assert seen[own]["worked"] == list(range(len(seen[other]["answered"])))
        assert seen[own]["answered"] == [2 * number for number in seen[other]["worked"]]
        assert len(seen[own]["worked"]) > 3
    assert_cache_is_consistent(seen)


def assert_cache_is_consistent(seen: dict[str, Any]) -> None:
    """Assert that no read returned a value older than the last write completed before it."""
    for reader in seen.values():
        for whose, begin, end, value in reader["reads"]:
            writes = seen[whose]["writes"]
            least = max((one for _, over, one in writes if over < begin), default=0)
            most = max((one for begun, _, one in writes if begun < end), default=0)
            assert least <= value <= most, (whose, value, least, most)
