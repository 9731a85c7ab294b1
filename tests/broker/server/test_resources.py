"""Tests for measuring a node's data file, memory limit and CPU throttling."""

import os
from types import SimpleNamespace

import pytest

from broker.config import Config
from broker.server.resources import FreePages, ResourceMonitor
from broker.system.process_limits import memory_limit, throttled_seconds, throttling_files
from broker.wire.pressure import DISK, STORE
from raftlog.store import copy_on_write
from raftlog.store.capacity import FileUsage
from raftlog.store.store import Identity, LmdbStore
from raftlog.write import GroupWrite

SYSTEMD = {
    "proc/self/cgroup": "0::/system.slice/raftmq.service\n",
    "sys/fs/cgroup/system.slice/memory.max": "536870912\n",
    "sys/fs/cgroup/system.slice/cpu.max": "max 100000\n",
    "sys/fs/cgroup/system.slice/raftmq.service/memory.max": "max\n",
    "sys/fs/cgroup/system.slice/raftmq.service/cpu.max": "10000 100000\n",
    "sys/fs/cgroup/system.slice/raftmq.service/cpu.stat": "nr_periods 9\nthrottled_usec 1500000\n",
}
OLD_DOCKER = {
    "proc/self/cgroup": "4:memory:/docker/abc\n2:cpu,cpuacct:/docker/abc\n",
    "sys/fs/cgroup/memory/memory.limit_in_bytes": "536870912\n",
    "sys/fs/cgroup/cpu/cpu.cfs_quota_us": "10000\n",
    "sys/fs/cgroup/cpu/cpu.stat": "nr_periods 9\nthrottled_time 1500000000\n",
}


@pytest.mark.parametrize("files", [SYSTEMD, OLD_DOCKER])
def test_limits_are_read_from_both_cgroup_versions(tmp_path, files):
    assert memory_limit(tmp_path) > 512 << 20 and not throttling_files(tmp_path)
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert memory_limit(tmp_path) == 512 << 20
    assert throttled_seconds(throttling_files(tmp_path)) == 1.5


@pytest.mark.parametrize(
    ("free", "usable"), [((0, 0, 0, 40, 40, 70), 70), ((40, 40, 40, 40, 40, 70), 30)]
)
def test_old_free_pages_do_not_count_as_usable_if_file_grew(free, usable):
    pages, sizes = FreePages(), (100, 100, 100, 100, 110, 110)
    files = [FileUsage(*each) for each in zip(sizes, free, range(6), strict=True)]
    assert [pages.usable(file, is_at_end=True) for file in files][-1] == usable


def test_monitored_store_reuses_deleted_space_in_the_next_write(tmp_path):
    body = bytes(700_000)
    with LmdbStore.open(tmp_path, Identity("cluster", "n1"), {0: (1,)}, 1 << 20, 1) as store:
        ResourceMonitor(Config(node_id="n1", data_dir=str(tmp_path)), None, store)
        store.write([GroupWrite(0, bodies=[(1, body)])])
        store.write([GroupWrite(0, drop_bodies=[1])])
        store.write([GroupWrite(0, bodies=[(2, body)])])
        assert store.group(0).body(2) == body


@pytest.mark.parametrize("kind", [0, copy_on_write.BTRFS, copy_on_write.ZFS])
@pytest.mark.parametrize("disk_free", [0, 1 << 20, 1 << 30])
def test_copy_on_write_limits_free_pages_to_free_disk_space(tmp_path, monkeypatch, kind, disk_free):
    monkeypatch.setattr(copy_on_write, "file_system_type", lambda _: kind)
    engine = SimpleNamespace(counters=SimpleNamespace(), pressure=SimpleNamespace())
    config = Config(node_id="n1", data_dir=str(tmp_path))
    with LmdbStore.open(tmp_path, Identity("cluster", "n1"), {0: (1,)}, 1 << 23, 1) as store:
        store.write([GroupWrite(0, bodies=[(1, bytes(2 << 20))])])
        store.write([GroupWrite(0, drop_bodies=[1])])
        disk = SimpleNamespace(f_frsize=1, f_blocks=1 << 31, f_bavail=disk_free)
        monkeypatch.setattr(os, "statvfs", lambda _: disk)
        gauges = ResourceMonitor(config, engine, store)._measure_storage()
        file, on_disk = store.file_usage(), store.free_space().on_disk
    counted = min(file.free, disk_free) if kind else file.free
    assert {each.resource: each.free for each in gauges} == {
        DISK: disk_free + counted,
        STORE: config.store_bytes_max - file.size + file.free,
    }
    assert engine.pressure.stored_bytes == file.size - file.free
    assert on_disk == disk_free + (0 if kind else file.free)
