"""Tests for the current task commands against an old node without a task history."""

import json
from pathlib import Path

import pytest

from broker.client import Client
from broker.errors import PreconditionFailed
from tests.end_to_end.queries import raftmq
from tests.upgrade.earlier import SECOND, MixedVersionCluster, NoHistory, check_out

pytestmark = pytest.mark.slow


def test_task_commands_fall_back_to_result_or_explain_missing_history(tmp_path: Path) -> None:
    try:
        code = check_out(tmp_path / "earlier", SECOND)
    except NoHistory as why:
        pytest.skip(str(why))
    with MixedVersionCluster(tmp_path, code, nodes=1) as cluster:
        cluster.wait_ready()
        with Client(cluster.url) as client:
            with pytest.raises(PreconditionFailed, match="upgrade it first"):
                client.tasks.deploys()
            client.declare_queue("celery")  # the session is still usable
            result = {"status": "FAILURE", "name": "pay", "args": [17], "kwargs": {}}
            client.results.put("celery-task-meta-t", json.dumps(result).encode())
        assert raftmq(cluster, "task", "show", "t")["state"] == "FAILURE"
        assert "its state is failed" in raftmq(cluster, "task", "find", "t", code=1, text=True)
        for command in ("retry t", "story t", "history", "list", "workflows"):
            output = raftmq(cluster, "task", *command.split(), code=1, text=True)
            assert "upgrade it first" in output
        new = raftmq(cluster, "task", "send", "pay")["task_id"]
        assert raftmq(cluster, "task", "show", new)["state"] == "QUEUED"
        assert "timeline is not available" in raftmq(cluster, "task", "show", new, text=True)
        assert raftmq(cluster, "queue", "show", "celery")["ready"] == 1  # no retry was sent
