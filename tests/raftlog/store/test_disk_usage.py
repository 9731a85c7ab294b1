"""Compares the estimated disk space of message bodies with the growth of a real data file."""

import mmap

import pytest

from raftlog.record import body_disk_bytes
from raftlog.store.store import Identity, LmdbStore
from raftlog.write import GroupWrite


@pytest.mark.skipif(mmap.PAGESIZE != 4096, reason="the estimate assumes pages of 4 KiB")
@pytest.mark.parametrize("size", [100, 650, 800, 1000, 1400, 2100, 4100, 6200, 50_000])
def test_estimate_matches_data_file(tmp_path, size):
    count, groups = 2_000_000 // size, {0: [1], 1: [1]}
    with LmdbStore.open(tmp_path, Identity("c", "n1"), groups, 1 << 26, 1 << 20) as store:
        store.write([GroupWrite(1, bodies=[(1, bytes(size))])])  # the last group packs better
        before = store.file_usage().size
        store.write([GroupWrite(0, bodies=[(1 + n, bytes(size)) for n in range(count)])])
        used = store.file_usage().size - before
    assert count * body_disk_bytes(size) == pytest.approx(used, rel=0.05)
