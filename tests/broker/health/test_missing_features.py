"""Tests of the warning about the features that workers report as missing."""

import pytest
from msgspec.structs import replace

from broker.health import run_health_checks
from broker.health.missing_features import FEATURES_MAX
from broker.health.observations import observe
from broker.services.history.metrics import task_families
from broker.wire.mutes import Mute
from broker.wire.status import NodeStatus, SessionStatus
from broker.wire.webhooks import WarningKey

CHECK = "RaftMQWorkerFeatureMissing"
DEPLOYS = {"safe deploys": ["consumer:on_unknown_task"]}


def worker(id, missing, vhost="/", connected=True):
    place = {"id": id, "vhost": vhost, "user": "", "node": "n1", "epoch": 1, "client": {}}
    info = {"worker": f"w{id}", "missing": missing}
    return SessionStatus(**place, connected=connected, info=info)


def status_with(*sessions):
    node = {"version": "1", "node": "n1", "boot": 1, "cluster": "c", "ready": True, "reason": ""}
    return NodeStatus(**node, peers=[], shards=[], sessions=list(sessions), queues=[])


def texts(status):
    return [each.text for each in run_health_checks(status) if each.name == CHECK]


def samples(status):
    (family,) = (f for f in task_families(status) if f.name == "raftmq_workers_missing_feature")
    return [(each.labels, each.value) for each in family.samples]


def test_warning_names_feature_and_target():
    status = status_with(worker(1, DEPLOYS), worker(2, DEPLOYS))
    (text,) = texts(status)
    assert text == (
        "Worker w1 lacks consumer:on_unknown_task, which RaftMQ needs for safe deploys "
        "(1 more worker affected)."
    )
    assert samples(status) == [({"vhost": "/", "feature": "safe deploys"}, 2)]
    assert observe(status, {}, 1, {}).warnings[WarningKey(CHECK, "", "/")].text == text


def test_warning_is_muted_by_virtual_host():
    status = status_with(worker(1, DEPLOYS), worker(2, DEPLOYS, "shop"))
    (text,) = texts(replace(status, mutes=[Mute(CHECK, "/", until_ms=1)]))
    assert text.startswith("Worker w2 in virtual host 'shop' lacks")


@pytest.mark.parametrize("count", [FEATURES_MAX, FEATURES_MAX + 1])
def test_features_of_virtual_host_are_limited(count):
    status = status_with(*(worker(n, {f"\x1b{n}": ["\x1b" * 999]}) for n in range(count)))
    (text,) = texts(status)
    assert text.endswith(f"Other affected features: {FEATURES_MAX - 3}.") and "\x1b" not in text
    assert len(samples(status)) == FEATURES_MAX


def test_malformed_or_disconnected_report_is_ignored():
    sessions = worker(1, ["x"]), worker(2, {"x": 1}), worker(3, DEPLOYS, connected=False)
    assert texts(status_with(*sessions)) == []
