"""Tests for measuring a node's data file, memory limit and CPU throttling."""

import pytest

from broker.config import Config
from broker.server.resources import FreePages, ResourceMonitor
from broker.system.process_limits import memory_limit, throttled_seconds, throttling_files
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
