"""Tests for releasing the store's memory-mapped pages from the resident set."""

import resource
import sys
from pathlib import Path

import lmdb
import pytest

from broker.server.resident_memory import ResidentMemory

MIB = 1 << 20

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")


def test_released_pages_can_be_read_again(tmp_path: Path) -> None:
    env = lmdb.open(str(tmp_path), map_size=256 * MIB)
    value = bytes(range(256)) * 4096
    with env.begin(write=True) as txn:
        for number in range(64):
            txn.put(b"%03d" % number, value)
    residence = ResidentMemory(tmp_path / "data.mdb", 1)

    def read() -> bool:
        with env.begin() as txn:
            return all(txn.get(b"%03d" % number) == value for number in range(64))

    assert read()
    full = residence.resident_bytes()
    assert residence.limit()
    assert residence.resident_bytes() < full - 48 * MIB
    assert read()
    assert residence.resident_bytes() > full - 16 * MIB
    with env.begin(write=True) as txn:  # an open write transaction is unaffected too
        txn.put(b"000", b"other")
        residence.limit()
    with env.begin() as txn:
        assert txn.get(b"000") == b"other"


def test_no_pages_are_released_below_limit(tmp_path: Path) -> None:
    env = lmdb.open(str(tmp_path), map_size=MIB)
    residence = ResidentMemory(tmp_path / "data.mdb", 1 << 40)
    assert not residence.limit()
    env.close()


def test_no_pages_are_released_when_descriptors_are_exhausted(tmp_path: Path) -> None:
    residence = ResidentMemory(tmp_path / "data.mdb", 1)
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    with (tmp_path / "lowest").open("wb") as lowest:
        resource.setrlimit(resource.RLIMIT_NOFILE, (lowest.fileno(), limits[1]))
        try:
            with pytest.raises(OSError, match="Too many open files"):
                residence.resident_bytes()
            assert not residence.limit()
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, limits)
