"""Tests of nodes, clients and workers on a simulated macOS."""

from pathlib import Path

import pytest

from broker.cli.dev.local_cluster import free_ports, port_is_free
from broker.cli.http_client import status_of
from tests.end_to_end.platforms.simulated_os import LIMIT_S, assert_workers_run_tasks, run, started
from tests.support.cluster import eventually

pytestmark = pytest.mark.slow

JOURNAL = """
import sys
from pathlib import Path

import sitecustomize
from raftlog.store.journal import JOURNAL_BYTES, make_journal
from raftlog.store.journal_record import LOG

journal = make_journal(Path(sys.argv[1]), b"disk", JOURNAL_BYTES, 1)
print(sitecustomize.full_syncs)
journal.append([(LOG, b"key", b"record")])
print(sitecustomize.full_syncs)
"""


def test_journal_uses_full_fsync(tmp_path: Path) -> None:
    done = run("mac", "-c", JOURNAL, tmp_path)
    assert done.stdout == "2\n3\n", done.stderr  # the new file, its directory, then the append


def test_dev_cluster_runs_tasks_and_exits_with_parent(tmp_path: Path) -> None:
    port, log = free_ports(1), tmp_path / "dev.log"
    words = ("-m", "broker.cli", "dev", "--nodes", 1, "--port", port, "--data-dir", tmp_path / "d")
    with started("mac", log, *words) as dev:
        eventually(
            lambda: "dashboard: " in log.read_text(), LIMIT_S, f"the node:\n{log.read_text()}"
        )
        status = status_of(f"http://127.0.0.1:{port + 200}")
        assert status is not None
        assert status.signs.files_max == 10_240  # raised from the initial limit of 256
        assert_workers_run_tasks("mac", tmp_path, f"raftmq://127.0.0.1:{port}//", "prefork")
        dev.kill()
        eventually(lambda: port_is_free("127.0.0.1", port), LIMIT_S, "the node to end too")
