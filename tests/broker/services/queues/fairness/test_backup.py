"""Tests that a backup preserves fairness keys, their settings and their holds."""

from pathlib import Path
from typing import Any

from broker import protocol as p
from broker.wire.keys import KEY
from tests.broker.backup.support import restore_cluster, take_backup
from tests.broker.services.history.task_cluster import TaskCluster, Worker


def keys(asker: Worker) -> dict[str, tuple[Any, ...]]:
    seen = asker.call(lambda seq: p.ListKeys(seq, "mail"))["keys"]
    return {k["key"]: (k["ready"], k["running"], k["weight"], k["waits_for"]) for k in seen}


def test_backup_preserves_fairness_keys_limits_and_holds(tmp_path: Path) -> None:
    old = TaskCluster(hours_ago=0)
    ann = old.worker()
    ann.call(lambda seq: p.DeclareQueue(seq, "mail", arguments={"x-running-per-key": 1}))
    ann.call(lambda seq: p.SetKey(seq, "mail", "slow", 3, 0, "1/h"))
    ann.call(lambda seq: p.HoldKey(seq, "mail", "held", 3_600_000))
    for key in ("slow", "held", "usual") * 2:
        payload = p.encode_content(p.Content({}, {KEY: key}, b""))
        ann.call(lambda seq, it=payload: p.Publish(seq, "", "mail", True, 0, None, it))
    ann.call(lambda seq: p.Consume(seq, 2, "mail", 10))
    assert keys(ann)["slow"] == (1, 1, 3, "running-per-key")
    take_backup(old, tmp_path / "backup")

    bob = restore_cluster(tmp_path / "backup").worker(name="w2@web2")
    bob.call(lambda seq: p.Consume(seq, 2, "mail", 10))
    assert keys(bob) == {
        "slow": (2, 0, 3, "rate-per-key"),
        "held": (2, 0, 1, "hold"),
        "usual": (1, 1, 1, "running-per-key"),
    }
