"""Tests of clients that get nothing but a URL with the nodes, the login and the CA."""

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest
from celery import Celery
from click.testing import CliRunner
from dogpile.cache import make_region
from msgspec.structs import replace

from broker.cli import cli
from broker.client import Client
from broker.client.session.url import Address, parse_url, render
from broker.errors import ConnectFailed
from kombu_transport import aio
from kombu_transport.contrib.flower import FlowerBroker
from tests.support.celery_worker import Worker
from tests.support.certificates import PASSWORD, Authority, ca_data_of, secured_by
from tests.support.cluster import Cluster, eventually
from tests.support.ports import free_port

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def other_ca(tmp_path_factory: pytest.TempPathFactory) -> str:
    return Authority(tmp_path_factory.mktemp("tls") / "other").issue("n", "localhost").ca


@pytest.fixture(scope="module")
def url(other_ca: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """A URL in which only the second node and the second CA are of use."""
    files = Authority(tmp_path_factory.mktemp("tls") / "ca").issue("n", "127.0.0.1")
    with Cluster(tmp_path_factory.mktemp("cluster"), 1, settings=secured_by(files)) as cluster:
        eventually(lambda: b'"admin"' in cluster.nodes[0].http("/users")[1], 30, "the first user")
        nodes = f"127.0.0.1:{free_port()}", cluster.nodes[0].address
        ca_data = ca_data_of(other_ca, files.ca)
        yield render(
            Address(nodes, "/", "admin", PASSWORD, True, ca_data=ca_data, safe_defaults=True)
        )


def test_client_prefers_ca_data_to_environment(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAFTMQ_CA", "/missing")
    with Client(url) as client:
        client.cache("prices").put("a", 1)


@pytest.mark.parametrize(
    "command", ["status", "queue list", "cluster log-level", "context show", "definitions export"]
)
def test_commands_use_context(url: str, command: str, tmp_path: Path) -> None:
    runner = CliRunner(env={"XDG_CONFIG_HOME": str(tmp_path), "RAFTMQ_CONTEXT": "prod"})
    assert runner.invoke(cli, ["context", "add", "prod", "-"], input=url).exit_code == 0
    result = runner.invoke(cli, command.split())
    assert result.exit_code == 0, result.output
    assert PASSWORD not in result.output and parse_url(url).ca_data[:20] not in result.output


def test_adapters_use_url(url: str) -> None:
    from kombu_transport.django_cache import RaftMQCache

    assert make_region().configure("raftmq", arguments={"url": url}).get_or_create("b", int) == 0
    assert RaftMQCache(url, {}).add("c", 1)
    with Celery(broker=url, backend=url, set_as_current=False) as app:
        asyncio.run(aio.send(app.signature("waiting", queue="adapters")))
        flower = FlowerBroker(app.connection().as_uri(include_password=True))
        assert asyncio.run(flower.queues(["adapters"]))[0]["messages"] == 1


def plain_worker(url: str, folder: Path, name: str) -> Worker:
    environment = {"CELERY_BROKER_URL": url, "CELERY_RESULT_BACKEND": url}
    return Worker(
        url,
        folder,
        name=name,
        application="tests.end_to_end.security.plain_app",
        environment=environment,
    )


def test_plain_application_recovers_task_of_killed_worker(url: str, tmp_path: Path) -> None:
    started = tmp_path / "started"
    with Celery(broker=url, backend=url, set_as_current=False) as app:
        with plain_worker(url, tmp_path, "w1") as worker:
            result = app.send_task("hang_once", (str(started),))
            eventually(started.exists, 60, "the first run")
            worker.kill()
        with plain_worker(url, tmp_path, "w2") as worker:
            assert result.get(timeout=60) == "recovered"
    log = worker.log()
    assert "ca_data=" in log and PASSWORD not in log and parse_url(url).ca_data[:20] not in log


@pytest.mark.parametrize("size", [100, None], ids=["truncated", "another CA"])
def test_worker_exits_on_unusable_ca_data(
    url: str, other_ca: str, size: int | None, tmp_path: Path
) -> None:
    address = parse_url(url)
    url = render(replace(address, nodes=address.nodes[1:], ca_data=ca_data_of(other_ca)[:size]))
    with plain_worker(url, tmp_path, "w1") as worker:
        assert worker.process.wait(60) != 0
    log = worker.log()
    assert "damaged" in log and PASSWORD not in log and "Trying again" not in log


def test_other_ca_is_an_outage_for_nodes_that_have_worked(url: str, other_ca: str) -> None:
    address = parse_url(url)
    address = replace(address, nodes=address.nodes[1:])
    Client(render(address)).open().close()
    with pytest.raises(ConnectFailed):
        Client(render(replace(address, ca_data=ca_data_of(other_ca))), connect_timeout=1).open()
