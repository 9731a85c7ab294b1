"""Helpers that run nodes and clients of released commits alongside the current code.

The old code comes from the Git history. It runs in the current environment, because its
dependencies have not changed.
"""

import shutil
import subprocess
import tarfile
from collections.abc import Sequence
from pathlib import Path

from tests.support import warm_start
from tests.support.cluster import ROOT, Cluster, ClusterNode, python_environment
from tests.support.warm_start import Process, Starter

RELEASES = tuple(Path(__file__).with_name("releases.txt").read_text().split())
"""docs/reference/compatibility.md has the version of each commit."""
FIRST, SECOND, THIRD, FOURTH, V0_2, V0_3, V0_4, V0_5 = RELEASES[:8]
LATEST = RELEASES[-1]
PACKAGES = ("broker", "kombu_transport", "raftlog")


class NoHistory(Exception):
    """Raised when an earlier version cannot be checked out."""


def check_out(folder: Path, commit: str = LATEST, paths: Sequence[str] = PACKAGES) -> Path:
    """Extract `paths` of `commit` into the new directory `folder` and return it."""
    words = ["git", "-C", str(ROOT), "archive", "--output", f"{folder}.tar", commit, *paths]
    try:
        done = subprocess.run(words, capture_output=True, text=True, check=False)
    except FileNotFoundError:
        raise NoHistory(f"git is required to check out {commit}") from None
    if done.returncode:
        raise NoHistory(f"commit {commit} not found (shallow clone?): {done.stderr.strip()}")
    with tarfile.open(f"{folder}.tar") as archive:
        archive.extractall(folder)
    (support := folder / "tests" / "support").mkdir(parents=True, exist_ok=True)
    shutil.copy(warm_start.__file__, support)  # needed to start the old version too
    return folder


class MixedVersionCluster(Cluster):
    """A cluster whose nodes run the earlier version until they are removed from `earlier`."""

    def __init__(
        self, directory: Path, code: Path, nodes: int = 3, shards: int = 4, **settings: str
    ) -> None:
        """Create the cluster; `code` is a checkout of the earlier version."""
        super().__init__(directory, nodes, shards=shards, settings=settings)
        self.earlier = {node.id for node in self.nodes}
        self.stepping: dict[str, Path] = {}  #: nodes that run a release in between -> its checkout
        self._code = code
        of_first = ("broker.node", "broker.web")
        is_first = (code / "broker" / "node.py").exists()
        modules = of_first if is_first else ("broker.server.node", "broker.http.app")
        self._starter = Starter("broker.cli", *modules, "uvloop")

    def _spawn(self, node: ClusterNode) -> None:
        if node.id not in self.earlier:
            super()._spawn(node)
            return
        node.directory.mkdir(parents=True, exist_ok=True)
        with node.log_path.open("ab") as log:
            if code := self.stepping.get(node.id):
                environment = python_environment(PYTHONPATH=str(code), **self.settings)
                node.process = subprocess.Popen(
                    self.arguments(node),
                    cwd=node.directory,
                    env=environment,
                    stdout=log,
                    stderr=log,
                )
            else:
                node.process = self.run_earlier(self.arguments(node), node.directory, log)

    def run_earlier(
        self, command: list[str], folder: Path, output: object
    ) -> Process | subprocess.Popen[bytes]:
        """Start a process that imports the earlier version of RaftMQ."""
        environment = python_environment(PYTHONPATH=str(self._code), **self.settings)
        return self._starter.start(command, cwd=folder, env=environment, output=output)
