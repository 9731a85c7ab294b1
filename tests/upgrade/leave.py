"""Kill three nodes of commit 70b00d3 under load, and archive their data directories.

    python -m tests.upgrade.leave cluster-70b00d3.tar.xz

Requires the Git history. See `leftovers.py` for the contents.
"""

import json
import sys
import tarfile
import tempfile
from pathlib import Path

from tests.support.cluster import eventually
from tests.upgrade import leftovers
from tests.upgrade.earlier import FIRST, MixedVersionCluster, check_out

TRAFFIC = 150
SMALL = {"RAFTMQ_REPLAY_COMMANDS_MAX": "40", "RAFTMQ_LOG_BYTES_MAX": "8000"}
"""Low limits, so that the data is spread over checkpoints, logs and journals."""


def main(file: str) -> None:
    with tempfile.TemporaryDirectory(prefix="raftmq-leave-") as name:
        folder = Path(name)
        cluster = MixedVersionCluster(
            folder / "cluster", check_out(folder / "code", FIRST), **SMALL
        )
        with cluster:
            cluster.wait_ready()
            leave(cluster, folder)
        with tarfile.open(file, "w:xz", preset=9) as archive:
            archive.add(folder / "confirmed", "confirmed")
            for node in cluster.nodes:
                for part in ("data.mdb", "journal"):
                    archive.add(node.data_dir / part, f"{node.id}/{part}")
    print(f"{file}: {Path(file).stat().st_size} bytes")


def leave(cluster: MixedVersionCluster, folder: Path) -> None:
    """Fill the cluster, then kill all nodes while messages are moving between shards."""
    words = [sys.executable, leftovers.__file__, cluster.url, str(folder)]
    with (folder / "program.log").open("wb") as output:
        program = cluster.run_earlier(words, folder, output)

    def has(fact: str, least: int = 1) -> bool:
        assert program.poll() is None, (folder / "program.log").read_text()
        path = folder / "confirmed"
        return path.exists() and json.loads(path.read_text()).get(fact, 0) >= least

    eventually(lambda: has("settled") and has("published", TRAFFIC), 120, "traffic")
    source, target = (cluster.leader_of_queue(name) for name in ("source", "target"))
    assert source is not target, "one node leads both shards: give one of the queues another name"
    # While its leader is paused, the target shard accepts nothing until a new leader is elected.
    cluster.pause(target)
    eventually(lambda: any(view.departures for view in cluster.status(source).shards), 5, "moves")
    for node in cluster.running:
        assert node.process is not None
        node.process.kill()
    program.kill()


if __name__ == "__main__":
    main(*sys.argv[1:])
