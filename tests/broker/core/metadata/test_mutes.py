"""Tests of how a three-node cluster stores mutes."""

import pytest

from broker import protocol as p
from broker.config import Config
from broker.core.metadata.machine import MetadataMachine
from broker.core.shard.opening import new_machine
from broker.errors import Code
from broker.server.services import MACHINES
from broker.wire.mutes import MUTES, MUTES_MAX, MUTES_PER_VHOST_MAX, MuteSet, MuteTarget
from tests.broker.services.queues.clusters import BrowsingCluster

FAIL = "RaftMQTasksFail"
LONGEST_MS = 90 * 86_400_000


def muted_tasks(cluster):
    return {tuple(m.task for m in each.status().mutes) for each in cluster.engines.values()}


@pytest.mark.parametrize("settings", [{}, {"replay_commands_max": 1}], ids=["log", "checkpoint"])
def test_mute_lasts_until_it_expires_across_a_restart_without_the_leader(settings):
    cluster = BrowsingCluster(**settings)
    for task, duration_ms in (("a", LONGEST_MS), ("b", LONGEST_MS), ("a", 1000)):
        cluster.ask(p.MuteWarning, FAIL, duration_ms, task)
    assert muted_tasks(cluster) == {("b", "a")}
    cluster.run_until(lambda: muted_tasks(cluster) == {("b",)})
    assert cluster.ask(p.UnmuteWarning, FAIL, "a").code == Code.NOT_FOUND
    followers = [name for name, each in cluster.engines.items() if not each.metadata_term]
    cluster.engines.clear()
    for name in followers:
        cluster.start(name)
    cluster.run_until(lambda: muted_tasks(cluster) == {("b",)})


def test_invalid_mutes_are_rejected():
    cluster = BrowsingCluster()
    for arguments, reason in {
        ("tasksfail", 1000): f"did you mean {FAIL}?",
        ("RaftMQNodeSilent", 1000): "only a Prometheus alert",
        (FAIL, 0): "between 1 second and 90 days",
        (FAIL, LONGEST_MS + 1): "between 1 second and 90 days",
        (FAIL, 1000, "", "q"): "cannot be muted by queue, only by task",
        (FAIL, 1000, "t" * 2000): "the limit is",
        ("RaftMQQueueWaits", 1000, "", "q" * 2000): "the limit is",
        ("RaftMQDiskSlow", 1000, "t"): "cannot be muted by task, only by node or as a whole",
    }.items():
        assert reason in cluster.ask(p.MuteWarning, *arguments).text
    assert not cluster.ask(p.Inspect, MUTES)


@pytest.mark.parametrize(("vhosts", "limit"), [(1, MUTES_PER_VHOST_MAX), (20, MUTES_MAX)])
def test_limit_counts_only_other_mutes_in_effect(vhosts, limit):
    machine = new_machine(Config(), MACHINES, 0)

    def mute(now_ms, *numbers):
        targets = [MuteTarget(FAIL, str(n % vhosts), str(n)) for n in numbers]
        machine.apply(machine.applied + 1, now_ms, [MuteSet(0, 0, 0, t, 1000, "") for t in targets])
        return [int(each.task) for each in machine[MetadataMachine].mutes.records]

    assert mute(0, *range(limit + 1)) == list(range(limit))
    mute(999, 7)
    assert mute(1000, limit) == [7, limit]
