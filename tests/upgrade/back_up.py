"""Fill a node of a released commit, then archive its backup or its data directory.

    python -m tests.upgrade.back_up COMMIT tests/upgrade/backup-COMMIT.xz
    python -m tests.upgrade.back_up COMMIT tests/upgrade/directory-COMMIT.tar.xz

The data directory is archived after the node is killed. Requires the Git history. See `fill.py` for
the contents.
"""

import lzma
import sys
import tarfile
import tempfile
from pathlib import Path

from tests.end_to_end.incidents import shifted_clock
from tests.support.cluster import ClusterNode
from tests.upgrade import fill
from tests.upgrade.earlier import MixedVersionCluster, check_out

SMALL = {"RAFTMQ_REPLAY_COMMANDS_MAX": "20", "RAFTMQ_LOG_BYTES_MAX": "4000"}
"""Low limits, so that the backup has checkpoints, log entries and bodies without an entry."""
AHEAD_S = 3
"""How far the node's clock is ahead when it starts, so that the shards' time stops for a while."""


class ClusterWithClock(MixedVersionCluster):
    """One node of an earlier version, whose wall clock can be moved."""

    def __init__(self, folder: Path, code: Path) -> None:
        super().__init__(folder / "cluster", code, nodes=1, shards=3, **SMALL)
        self.stepping["n1"], self._clock_file = code, folder / "clock"
        self.clock = shifted_clock.ShiftedClock(self._clock_file)

    def arguments(self, node: ClusterNode) -> list[str]:
        python, *words = super().arguments(node)
        return [python, shifted_clock.__file__, str(self._clock_file), *words]


def main(commit: str, file: str) -> None:
    packs_directory = file.endswith(".tar.xz")
    with tempfile.TemporaryDirectory(prefix="raftmq-back-up-") as name:
        folder, backup = Path(name), Path(name) / "backup"
        cluster = ClusterWithClock(folder, check_out(folder / "code", commit))
        cluster.clock.shift(AHEAD_S)
        with cluster:
            cluster.wait_ready()
            cluster.clock.shift(-AHEAD_S)
            (node,) = cluster.nodes
            assert node.process is not None
            keep = node.process.pid if packs_directory else backup
            words = [sys.executable, fill.__file__, cluster.url, str(keep)]
            with (folder / "program.log").open("wb") as output:
                program = cluster.run_earlier(words, folder, output)
                code_of_end = program.wait(120)
            print((folder / "program.log").read_text())
            assert not code_of_end
        if packs_directory:
            with tarfile.open(file, "w:xz", preset=9) as archive:
                for part in ("data.mdb", "journal"):
                    archive.add(node.data_dir / part, part)
        else:
            Path(file).write_bytes(lzma.compress(backup.read_bytes(), preset=9))
    print(f"{file}: {Path(file).stat().st_size} bytes")


if __name__ == "__main__":
    main(*sys.argv[1:])
