"""Tests that truncated data files are rejected, and files that LMDB itself leaves short are not."""

import os
from pathlib import Path

import lmdb
import pytest

from raftlog.store.environment import DATA_FILE, open_environment, open_readonly
from raftlog.store_errors import StoreCorrupt

MAP_BYTES = 1 << 28


@pytest.mark.parametrize("commits", [1, 5])
@pytest.mark.parametrize("share", [0.1, 0.5, 0.9999])
def test_truncated_file_is_corrupt(tmp_path: Path, commits: int, share: float) -> None:
    with open_environment(tmp_path, MAP_BYTES) as env:
        for number in range(commits):
            with env.begin(write=True) as txn:
                txn.put(b"%d" % number, bytes(1 << 20))
    file = tmp_path / DATA_FILE
    os.truncate(file, int(share * file.stat().st_size))
    with pytest.raises(StoreCorrupt, match="is truncated"):
        open_readonly(tmp_path)
    with pytest.raises(StoreCorrupt, match="is truncated"):
        open_environment(tmp_path, MAP_BYTES)


@pytest.mark.parametrize(("commits", "unwritten"), [(10, 1 << 19), (10, 1 << 22), (300, 1 << 24)])
def test_file_that_lacks_only_free_pages_opens(
    tmp_path: Path, commits: int, unwritten: int
) -> None:
    with lmdb.open(str(tmp_path), map_size=MAP_BYTES, sync=False) as env:

        def rewrite(times: int) -> None:
            for _ in range(times):
                with env.begin(write=True) as txn:
                    txn.put(b"kept", b"value")

        with env.begin():  # a reader makes the free list grow
            rewrite(commits)
        rewrite(3)
        with env.begin(write=True) as txn:
            txn.put(b"dropped", bytes(unwritten))
            txn.delete(b"dropped")
        assert (tmp_path / DATA_FILE).stat().st_size < env.info()["last_pgno"] * env.stat()["psize"]
    with open_readonly(tmp_path) as env, env.begin() as txn:
        assert txn.get(b"kept") == b"value"
