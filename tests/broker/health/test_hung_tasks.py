"""Tests of the warnings about the hung runs that workers report."""

from broker.health import run_health_checks
from broker.health.hung_tasks import WARNINGS_MAX
from broker.health.observations import observe
from broker.wire.status import NodeStatus, SessionStatus
from broker.wire.webhooks import WarningKey


def status_with(*runs, connected=True):
    hung = [{"task_id": id, "task": task, "ran_s": ran_s} for id, task, ran_s in runs]
    place = {"id": 1, "vhost": "/", "user": "", "node": "n1", "epoch": 1, "client": {}}
    session = SessionStatus(**place, connected=connected, info={"worker": "w", "hung": hung})
    node = {"version": "1", "node": "n1", "boot": 1, "cluster": "c", "ready": True, "reason": ""}
    return NodeStatus(**node, peers=[], shards=[], sessions=[session], queues=[])


def texts(status):
    return [each.text for each in run_health_checks(status) if each.name == "RaftMQTaskHung"]


def test_warning_keeps_its_identity_while_runs_change():
    for runs in ([("a", "pay", 61)], [("b", "pay", 70), ("c", "pay", 900)]):
        seen = observe(status_with(*runs), {}, 1, {})
        keys = [key for key in seen.warnings if key.check == "RaftMQTaskHung"]
        assert keys == [WarningKey("RaftMQTaskHung", "pay", "/")]


def test_warning_names_longest_run_and_counts_the_rest():
    others = [(str(n), f"other{n}", 60) for n in range(WARNINGS_MAX + 1)]
    found = texts(status_with(("b", "pay", 70), ("c\x1b", "pay", 900), *others))
    assert found[0] == (
        "pay may be hung: task c\\x1b has been running on w for 15m. 1 more run may also be hung."
    )
    assert len(found) == WARNINGS_MAX and found[-1].endswith("may be hung: 2.")


def test_report_of_disconnected_worker_is_ignored():
    assert texts(status_with(("a", "pay", 61), connected=False)) == []
