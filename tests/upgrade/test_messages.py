"""Tests that releases work together although they word their messages differently."""

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner

from broker.actions.tasks.retry import FORCE
from broker.cli import cli
from broker.client import Client
from broker.core.cluster.pressure import shortage_text
from broker.core.sessions.logins import no_role_message
from broker.core.sessions.queries import FULL
from broker.errors import AccessRefused
from broker.services.history.workers import NAMELESS
from broker.text.secret_arguments import NOT_KEPT
from broker.wire.arguments import ALREADY_EXISTS
from broker.wire.failure_folding import OTHER_ERRORS, OTHER_MESSAGES
from broker.wire.metadata import SAID_GOODBYE
from broker.wire.pressure import MEMORY, Gauge
from broker.wire.queues import DEAD_LETTER, Ending, removal_reason
from broker.wire.secret_locks import SECRET_NOTE
from broker.wire.task_ends import WORKER_LOST_TEXT
from broker.wire.tasks import OTHER_TASKS
from broker.wire.unique import SUPERSEDED
from tests.support.cluster import READY_S, eventually
from tests.upgrade.earlier import MixedVersionCluster, NoHistory, check_out
from tests.upgrade.rolling import replace


def test_stored_markers_are_unchanged() -> None:
    """These read like messages, but are data that logs, checkpoints and the history contain."""
    assert SAID_GOODBYE == "closed by the client"
    assert (DEAD_LETTER, SUPERSEDED) == ("dead letter", "a newer call")
    assert removal_reason(Ending.MERGED, "ID") == "merged into ID"
    assert (NAMELESS, OTHER_TASKS) == ("(no name)", "(other tasks)")
    assert (OTHER_ERRORS, OTHER_MESSAGES) == ("(other errors)", " (other messages)")
    assert (NOT_KEPT, SECRET_NOTE) == ("(not kept)", " (secret key)")
    assert WORKER_LOST_TEXT == "The worker was lost while it ran the task."


def test_phrases_that_releases_recognize_are_unchanged() -> None:
    # Clients wait for free space.
    full = shortage_text("n1", Gauge(resource=MEMORY, capacity=9, free=0, reserve=1), None)
    assert full.startswith("node n1 has no room for new messages")
    # A node that receives this from a leader lets its client retry.
    assert (
        FULL == "too many queries are pending (questions_max, questions_bytes_max): try again later"
    )
    # Clients accept a declaration that differs.
    assert ALREADY_EXISTS == "already exists with"
    # The CLI suggests another URL.
    assert "may not use virtual host" in no_role_message("ann", "/")
    # The dashboard, which may have been loaded from another node, offers to force a retry.
    assert FORCE == "use force to retry it anyway"


@pytest.fixture(scope="module")
def code(tmp_path_factory: pytest.TempPathFactory) -> Path:
    try:
        return check_out(tmp_path_factory.mktemp("code") / "earlier")
    except NoHistory as why:
        pytest.skip(str(why))


@pytest.mark.slow
def test_audit_of_mixed_cluster_accepts_cached_rejection(code: Path, tmp_path: Path) -> None:
    with MixedVersionCluster(tmp_path, code, shards=2, RAFTMQ_AUDIT_MS="100") as cluster:
        cluster.wait_ready()
        replace(cluster, "n1", kill=False)
        with Client(cluster.url) as client:

            def is_audited() -> bool:
                with pytest.raises(AccessRefused):
                    client.declare_exchange("amq.own", "direct")
                return cluster.node("n1").metric("raftmq_audits_total") >= 20

            eventually(is_audited, READY_S, "the audits")
        assert [node.metric("raftmq_audits_different_total") for node in cluster.nodes] == [0] * 3


@pytest.fixture(scope="module")
def current(code: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[MixedVersionCluster]:
    """A current node that has a message in queue q."""
    cluster = MixedVersionCluster(tmp_path_factory.mktemp("node"), code, nodes=1, shards=2)
    cluster.earlier.clear()
    with cluster:
        cluster.wait_ready()
        with Client(cluster.url) as client:
            client.declare_queue("q")
            client.publish(b"x", routing_key="q")
        yield cluster


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "ending"),
    [
        ("queue bind none amq.direct", "` to list the queues"),
        ("queue bind q none", "` to list the exchanges"),
        ("queue move q --exchange amq.direct --routing-key none --yes", "to list the bindings"),
        ("exchange create amq.own", "the name 'amq.own' is reserved for the broker"),
    ],
)
def test_released_and_current_cli_explain_rejection(
    current: MixedVersionCluster, tmp_path: Path, command: str, ending: str
) -> None:
    words, log = [*command.split(), "--url", current.url], tmp_path / "log"
    with log.open("wb") as output:
        released = current.run_earlier(
            [sys.executable, "-m", "broker.cli", *words], tmp_path, output
        )
        released.wait(READY_S)
    assert log.read_text().rstrip().endswith(ending)
    assert CliRunner().invoke(cli, words).output.rstrip().endswith(ending)
