"""Fills, damages, inspects and restores the data directories of real nodes."""

import os
import re
import subprocess
import zlib
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import lmdb
import pytest
from click.testing import CliRunner, Result

from broker.cli.node.compact import compact
from broker.client import Client
from broker.server.joining import stored_owner
from broker.wire.metadata import ResumeDelivery
from raftlog.record import group_key, pack_txn_id, seal
from raftlog.store.store import Identity, LmdbStore
from tests.support.cluster import Cluster, ClusterNode
from tests.support.commands import raftmq

DISK_OF_ONE_BYTES = 64 << 20


def restored(file: Path, directory: Path, nodes: int) -> Cluster:
    """Return a new cluster restored from a backup file, not yet started or resumed."""
    cluster = Cluster(directory, nodes, shards=4)
    more: list[str] = []
    for node in cluster.nodes:
        words = cluster.arguments(node)
        options = words[words.index("node") + 1 :]
        (leftover := node.data_dir / "queue-history").mkdir(parents=True)  # of another cluster
        done = raftmq("restore", file, *options, *more, cwd=file.parent, timeout_s=60.0)
        assert done.returncode == 0, done.stderr
        assert not leftover.exists()
        if nodes > 1 and not more:
            more = ["--cluster-id", done.stdout.split()[-1]]
    return cluster


def resume(cluster: Cluster) -> None:
    """Wait for a restored cluster, and resume its delivery."""
    cluster.wait_ready()
    with Client(cluster.url, timeout=30.0) as client:
        client.call(ResumeDelivery, None)


def small(disk: Path, size: int) -> Iterator[Path]:
    """Mount a tmpfs of `size` bytes at `disk` and yield its path."""
    if os.geteuid() != 0:
        pytest.skip("mounting a small file system needs root")
    disk.mkdir(parents=True)
    options = f"size={size}"
    command = ["mount", "-t", "tmpfs", "-o", options, "tmpfs", str(disk)]
    mounted = subprocess.run(command, capture_output=True, text=True, check=False)
    if mounted.returncode != 0:
        pytest.skip(f"cannot mount a small file system here: {mounted.stderr.strip()}")
    try:
        yield disk
    finally:
        subprocess.run(["umount", "--lazy", str(disk)], check=True)


def fill_disk(disk: Path, left: int = 0) -> Path:
    """Fill the disk with an unrelated file, leaving `left` bytes free."""
    with (path := disk / "other").open("ab") as file:
        free = os.statvfs(disk)
        os.posix_fallocate(file.fileno(), file.tell(), free.f_bavail * free.f_frsize - left)
    return path


def flip_a_bit(node: ClusterNode, needle: bytes) -> None:
    """Flip a bit wherever `needle` occurs in a node's data file, even if it is running."""
    with (node.data_dir / "data.mdb").open("r+b") as file:
        data = file.read()
        places = [found.start() for found in re.finditer(re.escape(needle), data)]
        assert places, "the bytes are not in the file"
        for place in places:
            file.seek(place)
            file.write(bytes([data[place] ^ 1]))


def damage_the_state(node: ClusterNode, group: int) -> None:
    """Flip a bit in a group's state record by writing it through LMDB."""
    with lmdb.open(str(node.data_dir), max_dbs=8, map_size=1 << 30) as env:
        states = env.open_db(b"state")
        with env.begin(write=True) as txn:
            record = bytearray(txn.get(group_key(group), db=states))
            record[-1] ^= 1
            txn.put(group_key(group), bytes(record), db=states)
            txn.put(b"turn", seal(b"turn", pack_txn_id(txn.id())))


def open_store(path: Path) -> LmdbStore:
    owner = stored_owner(path)
    assert owner is not None
    return LmdbStore.open(path, Identity(owner.cluster, owner.node), {}, 1 << 30, 0)


def inflated(data: bytes) -> Iterator[bytes]:
    for header in re.finditer(b"\x78\x01", data):
        with suppress(zlib.error):
            yield zlib.decompressobj().decompress(data[header.start() : header.start() + 4096])


def places_of(marker: bytes, path: Path) -> set[str]:
    """Return whether the marker is in any file as "plain" or "compressed" data."""
    paths = [each for each in path.rglob("*") if each.is_file() and each.name != "ballast"]
    files = [each.read_bytes() for each in paths]
    found = {"plain" for data in files if marker in data}
    return found | {"compressed" for data in files for page in inflated(data) if marker in page}


def erase(path: Path) -> Result:
    done = CliRunner().invoke(compact, ["--data-dir", str(path), "--erase-deleted"])
    is_kept = "run this command again" in done.output
    assert done.exit_code == (3 if is_kept else 0), (done.output, done.exception)
    return done
