"""Incidents of nodes and their disks.

Each function causes an incident, yields while it is reported, and then applies the runbook's fix.
"""

import shutil
import urllib.error
import urllib.request
from contextlib import contextmanager, suppress

import pytest

from broker.errors import ResourceExhausted
from broker.wire.placement import shard_of
from tests.end_to_end.incidents.deployment import DAY, HOUR, MINUTE, WAIT_S
from tests.end_to_end.incidents.shifted_clock import FAULT, ShiftedClock
from tests.end_to_end.storage import stalls
from tests.end_to_end.storage.disks import fill_disk, flip_a_bit, small
from tests.end_to_end.storage.rebuilds import (
    request_rebuild,
    start_from,
    take_snapshot,
    wait_logged,
    wait_rebuilt,
)
from tests.support.certificates import Authority, settings_of
from tests.support.cluster import Cluster, eventually
from tests.support.commands import raftmq
from tests.support.host import real_readings
from tests.support.lost_disk import empty, wipe

CONFIRMED = ("--accept-loss", "test")


def _store_results(site, count=50, value=b"paid"):
    with site.client() as client:
        for number in range(count):
            client.results.put(f"order-{number}", value)


def _restore(site, file):
    """Replace the cluster with one that is restored from a file, which has no webhooks."""
    site.stop(WAIT_S)
    cluster_id = []
    for node in site.nodes:
        empty(node)
        output = site.run("restore", file, *site.options(node), *cluster_id)
        cluster_id = cluster_id or ["--cluster-id", output.split()[-1]]
    site.start()
    site.wait_ready()
    site.webhook.requests.clear()  # the new cluster cannot resolve the warnings of the old one
    site.set_webhooks()


def with_faulty_disks(site):
    site.settings["LD_PRELOAD"] = str(stalls.build_library(site.directory))


def with_measured_disks(site):
    with_faulty_disks(site)
    site.settings.update(real_readings("latency"))


def slow_disk(site):
    stalls.slow_down(site.nodes[0], 150)
    _store_results(site, 10)
    yield
    stalls.slow_down(site.nodes[0], 0)
    _store_results(site, 500)


def stalled_disk(site):
    stalls.stall(site.node("n2"))
    _store_results(site)
    yield
    stalls.unstall(site.node("n2"))


def killed_node(site):
    site.kill(site.leader_of(0))  # the node that sends the notifications
    yield
    site.start()


def slow_snapshot(site):
    site.terminate("n3", WAIT_S)
    _store_results(site, 300, bytes(10_000))
    missed = {each.shard: each.last for each in site.status("n1").shards if each.results}

    def is_compacted():
        _store_results(site)
        shards = (each for node in site.running for each in site.status(node).shards)
        return all(each.first > missed.get(each.shard, 0) for each in shards)

    eventually(is_compacted, WAIT_S, "the missed entries to be available only as a snapshot")
    site.stop(WAIT_S)  # discards the entries that the peers have already queued for sending
    site.start()
    yield
    del site.settings["RAFTMQ_SNAPSHOT_BYTES_PER_S"], site.settings["RAFTMQ_SNAPSHOT_PART_BYTES"]
    site.reboot("n3")


def empty_disk_without_auto_repair(site):
    wipe(site, node := site.node("n3"))
    yield
    wait_logged(node, "raftmq node rebuild")
    request_rebuild(node)
    wait_rebuilt(site, node)


def peers_without_auto_repair(site):
    del site.settings["RAFTMQ_NO_AUTO_REPAIR"]
    return empty_disk_without_auto_repair(site)


def _start_without_volume(site, node):
    """Return a function that has the effect of a late mount, but does not need root."""

    def mount():
        node.data_dir.rename(node.directory / "hidden")
        volume.rename(node.data_dir)

    site.terminate(node, WAIT_S)
    volume = node.data_dir.rename(node.directory / "volume")
    site.restart(node)
    return mount


def rebuilt_beside_volume(site):
    mount = _start_without_volume(site, node := site.node("n3"))
    wait_rebuilt(site, node)
    yield
    mount()
    wait_rebuilt(site, node, 2)
    site.skip(DAY)


def new_cluster_beside_volume(site):
    mount = _start_without_volume(site, site.nodes[0])
    site.wait_ready()
    mount()
    yield
    site.reboot("n1")


def cloned_disk(site):
    staging = Cluster(site.directory / "staging")
    site.stack.callback(staging.stop, WAIT_S)
    clone = staging.node("n3")
    clone.data_dir = take_snapshot(site, site.node("n3"))
    staging.founders = [*site.nodes[:2], clone]
    staging.restart(clone)
    yield
    assert any(node.metric("raftmq_ignored_clones") for node in site.nodes)
    staging.kill(clone)


def snapshots_of_different_moments(site):
    *older, newest = site.nodes
    snapshots = [take_snapshot(site, node) for node in older]
    _store_results(site, 200)
    for node in site.nodes:
        site.terminate(node, WAIT_S)
    site.restart(newest)
    eventually(lambda: newest.http("/status")[0] == 200, WAIT_S, "the newest node to start")
    for node, snapshot in zip(older, snapshots, strict=True):
        start_from(site, node, snapshot)
        wait_logged(node, "old copy")
    yield
    site.run("node", *site.options(newest), "recover", "--in-place", *CONFIRMED)
    site.wait_ready()
    site.run("cluster resume")


def paused_restore(site):
    site.send()
    site.run("backup shop.backup")
    _restore(site, "shop.backup")
    site.worker()
    yield
    site.run("cluster resume")
    site.wait_for("done")


def killed_majority(site):
    for node in site.nodes[:2]:
        site.kill(node)
    yield
    site.start()


def scrape_without_login(site):
    site.run("security on")
    with pytest.raises(urllib.error.HTTPError, match="401"):
        urllib.request.urlopen(f"{site.nodes[0].http_url}/metrics", timeout=WAIT_S)
    yield
    assert site.nodes[0].metric("raftmq_ready") == 1


def lost_cluster_file(site):
    """The fix needs installed machines, so tests/systemd/test_life_cycle.py applies it."""
    done = raftmq("init", "--add", "127.0.0.2", cwd=site.nodes[0].data_dir.parent)
    assert done.returncode and "raftmq init --recover" in done.stderr
    yield


def lost_majority(site):
    *lost, last = site.nodes
    for node in lost:
        site.kill(node)
        empty(node)
    site.start()
    yield
    site.stop(WAIT_S)
    site.run("node recover left.backup --data-dir", last.data_dir, *CONFIRMED)
    _restore(site, "left.backup")
    site.run("cluster resume")


def full_data_file(site):
    client = site.client()
    client.declare_queue("backlog")

    def fill():
        with suppress(ResourceExhausted):
            while True:
                client.publish(bytes(256 << 10), routing_key="backlog")

    # Unwritten commands also count as used space, so the first rejections may be brief.
    eventually(
        lambda: fill() or "RaftMQNoRoom" in str(site.webhook.events("n1")), WAIT_S, "no room"
    )
    yield
    site.run("queue purge backlog --yes")


def too_many_results(site):
    site.run("cluster limits --set results_per_shard_max=1000")
    results, shards = site.client().results, len(site.status("n1").shards) - 1
    keys = (f"celery-task-meta-{number}" for number in range(10_000))
    of_one_shard = [key for key in keys if not shard_of("/", key, shards)][:900]
    for each in [results.put_nowait(key, b"{}") for key in of_one_shard]:
        each.wait()
    yield
    site.run("task purge-results --older-than 0s --yes")


def with_small_disk(site):
    site.stack.enter_context(contextmanager(small)(site.node("n3").data_dir, 128 << 20))


def one_full_disk(site):
    other = fill_disk(site.node("n3").data_dir, left=4 << 20)
    yield
    other.unlink()


def too_little_memory(site):
    (memory,) = [each for each in site.status("n1").signs.resources if each.resource == "memory"]
    site.settings["RAFTMQ_MEMORY_BYTES_MAX"] = str((memory.capacity - memory.free) // 2)
    site.reboot("n1")
    yield
    del site.settings["RAFTMQ_MEMORY_BYTES_MAX"]
    site.reboot("n1")


def _failed_job(site, fault, logged):
    site.settings[FAULT] = fault
    site.reboot(node := site.nodes[0])
    _store_results(site, 1)  # the node still accepts logins and writes
    yield
    assert logged in node.log() and "wrong password" not in node.log()
    assert node.metric("raftmq_failed_background_jobs") == 1
    del site.settings[FAULT]
    site.reboot(node)
    assert node.metric("raftmq_failed_background_jobs") == 0


def failed_password_check(site):
    return _failed_job(site, FIRST_PASSWORD_CHECK_FAILS, "raftmq-password failed: MemoryError")


FIRST_PASSWORD_CHECK_FAILS = """
from broker.server import password_checks
def fail_once(*_, verify=password_checks.verify_password):
    password_checks.verify_password = verify
    raise MemoryError
password_checks.verify_password = fail_once
"""


def failed_webhook_monitor(site):
    fault = "import sys; sys.modules['broker.server.webhooks.monitor'] = None"
    return _failed_job(site, fault, "raftmq-webhook failed: ModuleNotFoundError")


def _flip_a_bit(site, node):
    _store_results(site, 100, b"<order>".ljust(20_000))
    site.wait_caught_up(WAIT_S)
    flip_a_bit(node, b"<order>")


def corrupted_replica(site):
    _flip_a_bit(site, node := site.node("n3"))
    wait_rebuilt(site, node)
    yield
    site.skip(DAY)


def corrupted_single_node(site):
    site.run("backup shop.backup")
    _flip_a_bit(site, site.nodes[0])
    yield
    _restore(site, "shop.backup")
    site.run("cluster resume")


def with_faulty_state_machine(site):
    site.modules["n3"] = "tests.end_to_end.storage.odd_node"


def diverged_replica(site):
    node, client = site.node("n3"), site.client(site.url_of("n1"))
    client.declare_queue("other")
    client.publish(b"odd", routing_key="other")
    assert node.process.wait(WAIT_S) == 1
    client.delete_queue("other")
    yield
    site.modules.clear()
    request_rebuild(node)
    site.restart(node)
    wait_rebuilt(site, node)


def rolled_back_majority(site):
    *majority, last = site.nodes
    site.stop(WAIT_S)
    snapshots = [shutil.copytree(n.data_dir, n.directory / "snapshot") for n in majority]
    site.start()
    site.wait_ready()
    _store_results(site)
    site.wait_caught_up(WAIT_S)
    site.stop(WAIT_S)
    for node, snapshot in zip(majority, snapshots, strict=True):
        start_from(site, node, snapshot)
    site.wait_ready()
    _store_results(site, 200, b"refunded")
    site.restart(last)
    yield
    site.terminate(last, WAIT_S)
    site.run("node recover other.backup --data-dir", last.data_dir, *CONFIRMED)
    empty(last)
    site.restart(last)
    wait_rebuilt(site, last)
    site.skip(DAY)


def with_separate_clock(site):
    site.clocks["n3"] = ShiftedClock(site.directory / "clock-of-n3")


def clock_ahead(site):
    site.clocks["n3"].shift(10 * MINUTE)
    yield
    site.clocks["n3"].shift(-10 * MINUTE)


def clock_set_back(site):
    site.clock.shift(-HOUR)
    yield
    site.clock.shift(HOUR)


def stopped_backups(site):
    site.run("backup monday.backup --every 1d")
    site.skip(2 * DAY)
    yield
    site.run("backup wednesday.backup --every 1d")


def failing_backup_copy(site):
    options = ("--every", "1d", "--copy-command", 'cp "$BACKUP_FILE" offsite/')
    assert site.attempt("backup first.backup", *options).returncode == 1
    yield
    (site.directory / "offsite").mkdir()
    site.run("backup second.backup", *options)


def expiring_ca(site):
    old = Authority(site.directory / "old", days=5).issue("n1", "127.0.0.1")
    site.settings.update(settings_of(old))
    site.reboot("n1")
    yield
    new = Authority(site.directory / "new").issue("n1", "127.0.0.1")
    for name in ("ca", "cert", "key"):
        shutil.copy(getattr(new, name), getattr(old, name))
