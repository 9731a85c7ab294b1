"""The decisions of the chart's upgrade job, in states that tests/kubernetes cannot hold still."""

import os

import pytest

from deploy.chart import upgrade_hook as hook

THREE = ",".join(f"mq-{number}:127.0.0.{number + 1}:7651" for number in range(3))
ADD = "add mq-2 127.0.0.3:7651 --promote"


@pytest.fixture(autouse=True)
def environment(monkeypatch):
    monkeypatch.setattr(os, "environ", {"RAFTMQ_CLUSTER_NODES": THREE, "RAFTMQ_SHARDS": "1"})


class Described(hook.Cluster):
    """A cluster that should have three pods. "down" is a member that does not respond."""

    def __init__(self, states, settled=True):
        super().__init__(["mq-0", "mq-1", "mq-2"])
        self.states = {f"mq-{number}": state for number, state in enumerate(states.split())}
        self.fields = {
            "cluster": "raftmq",
            "settled": settled,
            "moving": [],
            "replication_factor": 3,
        }
        self.changes = []

    def members(self):
        self._ready_url()
        nodes = [
            {
                "node": name,
                "state": state.replace("down", "member"),
                "connected": state != "down",
                "votes": [0],
            }
            for name, state in self.states.items()
        ]
        return self.fields | {"nodes": nodes}

    def why_not_ready(self, pod):
        return "" if self.states.get(pod) == "member" else f"{pod} is down"

    def change(self, *words):
        self.changes.append(" ".join(words))


@pytest.mark.parametrize(
    ("states", "settled", "changes", "is_done"),
    [
        ("member member member", True, [], True),
        ("member member member", False, [], False),
        ("member member joining removed", True, [], True),
        ("member member", True, [ADD], False),
        ("member member removed", True, [ADD], False),
        ("member member leaving", False, [], False),
        ("member member member leaving", True, [], False),
        ("member member member member member", True, ["remove mq-4 --yes"], False),
        ("member member member member leaving", False, [], False),
        ("member member member down member", False, ["remove mq-3 --yes"], False),
    ],
)
def test_resize_continues_from_any_state(states, settled, changes, is_done):
    cluster = Described(states, settled)
    assert (hook.resize(cluster, "mq", until_settled=True) == "") is is_done
    assert cluster.changes == changes


def test_nodes_outside_the_release_are_not_removed():
    cluster = Described("member member member")
    cluster.states["mq-east-4"] = "member"
    assert hook.resize(cluster, "mq", until_settled=True) == ""


@pytest.mark.parametrize(
    ("states", "previous", "skips"),
    [
        ("down down down", THREE, True),
        ("down down down", "another list", False),
        ("down member leaving", THREE, True),
        ("down member member member", "another list", False),
        ("member member removed", THREE, False),
    ],
)
def test_repair_skips_resize_only_if_unhealthy_cluster_keeps_its_pods(states, previous, skips):
    os.environ["PREVIOUS_NODES"] = previous
    assert hook.must_repair_first(Described(states)) is skips


@pytest.mark.parametrize(
    "name", ["RAFTMQ_SHARDS", "RAFTMQ_CLUSTER_NAME", "RAFTMQ_REPLICATION_FACTOR"]
)
def test_change_of_permanent_setting_is_refused(name):
    os.environ[name] = "5"
    with pytest.raises(hook.Refused, match=name):
        hook.resize(Described("member member member"), "mq", until_settled=True)
