"""Compares the estimated disk space of message bodies with the growth of a real data file."""

import struct

import lmdb
import pytest

from raftlog.record import body_disk_bytes
from raftlog.store.environment import DATA_FILE
from raftlog.store.meta import _PAGE_BYTES_AT, META_BYTES
from raftlog.store.store import Identity, LmdbStore
from raftlog.write import GroupWrite


def create_data_file(directory, page_bytes):
    """Create another machine's empty file. LMDB takes the page size from an existing one."""
    with lmdb.open(str(directory)) as env:
        starts = 0, env.stat()["psize"]
    file = directory / DATA_FILE
    metas = [bytearray(file.read_bytes()[start : start + META_BYTES]) for start in starts]
    for meta in metas:
        struct.pack_into("=I", meta, _PAGE_BYTES_AT, page_bytes)
    file.write_bytes(b"".join(meta.ljust(page_bytes, b"\0") for meta in metas))


# In a large page, the end of a body can fill a gap beside its other parts.
@pytest.mark.parametrize(
    ("page_bytes", "low", "high"), [(4096, 0.95, 1.05), (16_384, 0.95, 1.4), (32_768, 0.8, 1.25)]
)
@pytest.mark.parametrize("size", [100, 650, 800, 1000, 1400, 2100, 4100, 6200, 50_000])
def test_estimate_matches_data_file(tmp_path, size, page_bytes, low, high):
    create_data_file(tmp_path, page_bytes)
    count, groups = 2_000_000 // size, {0: [1], 1: [1]}
    with LmdbStore.open(tmp_path, Identity("c", "n1"), groups, 1 << 26, 1 << 20, 0) as store:
        assert store.group(0).page_bytes == page_bytes
        store.write([GroupWrite(1, bodies=[(1, bytes(size))])])  # the last group packs better
        before = store.file_usage()
        store.write([GroupWrite(0, bodies=[(1 + n, bytes(size)) for n in range(count)])])
        after = store.file_usage()
    used = after.size - after.free - (before.size - before.free)
    assert low <= count * body_disk_bytes(size, page_bytes) / used <= high
