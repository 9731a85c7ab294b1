"""Tests that the data of every release still replays to the same state.

`state-hashes.json` has the hash of each shard in each archive. To add those of a new archive, run
`python -m tests.upgrade.test_state_hashes`. An existing hash may change only with `HASH_FORMAT`.
"""

import json
import lzma
import tarfile
import tempfile
from pathlib import Path

import pytest

from broker.backup.file_format import Backup
from broker.backup.restored_state import replay_shard
from broker.config import Config
from broker.core.shard.opening import new_machine
from broker.core.shard.shard import has_commands
from broker.server.services import MACHINES
from broker.wire.commands import Batch
from tests.end_to_end.storage.disks import open_store

HERE = Path(__file__).parent
HASHES = HERE / "state-hashes.json"
PATTERNS = ("*directory*.tar.xz", "checkpoint-*.tar.xz", "cluster-70b00d3.tar.xz", "backup-*.xz")
ARCHIVES = sorted(path.name for pattern in PATTERNS for path in HERE.glob(pattern))


def replayed_directory(path):
    """Yield each shard's state machine after its checkpoint and all later entries."""
    with open_store(path) as store:
        for number in store.groups:
            machine = new_machine(Config(shards=len(store.groups)), MACHINES, number)
            storage = store.group(number)
            if mark := storage.checkpoint:
                machine.restore(b"".join(map(storage.chunk, range(mark.chunks))))
            for index in range(mark.index + 1 if mark else 1, storage.last_index() + 1):
                if has_commands(entry := storage.entry(index)):
                    batch = Batch(entry.data)
                    machine.apply(index, batch.now_ms, batch.commands())
            yield machine


def replayed(name, folder):
    if name.startswith("backup-"):
        (file := folder / "backup").write_bytes(lzma.decompress((HERE / name).read_bytes()))
        with Backup(file) as backup:
            return [replay_shard(backup, backup.end, end, "").machine for end in backup.end.shards]
    with tarfile.open(HERE / name) as archive:
        archive.extractall(folder)
    files = sorted(folder.rglob("data.mdb"))
    return [machine for file in files for machine in replayed_directory(file.parent)]


def hashes_of(machines):
    return [machine.state_hash().hex() for machine in machines]


@pytest.mark.parametrize("name", ARCHIVES)
def test_archive_has_its_recorded_state_also_after_a_new_checkpoint(name, tmp_path):
    machines, recorded = replayed(name, tmp_path), json.loads(HASHES.read_text())[name]
    assert hashes_of(machines) == recorded
    for machine in machines:
        machine.restore(machine.snapshot())
        machine.check()
    assert hashes_of(machines) == recorded


@pytest.mark.parametrize("commit", (HERE / "releases.txt").read_text().split())
def test_release_has_an_archived_directory(commit):
    assert any(commit in name and name.endswith(".tar.xz") for name in ARCHIVES)


def add_hashes():
    hashes = json.loads(HASHES.read_text())
    for name in set(ARCHIVES) - hashes.keys():
        with tempfile.TemporaryDirectory() as folder:
            hashes[name] = hashes_of(replayed(name, Path(folder)))
    HASHES.write_text(json.dumps(hashes, indent=2, sort_keys=True) + "\n")


if __name__ == "__main__":
    add_hashes()
