"""Tests for clients, workers and commands that use TLS alongside plaintext clients."""

import os
import signal
import ssl
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
from celery import Celery
from dogpile.cache import make_region
from kombu import Connection

from broker.client import Client
from broker.security.tls import TlsFiles
from tests.support.celery_worker import Worker
from tests.support.certificates import Authority, settings_of
from tests.support.cluster import ROOT, Cluster, eventually, python_environment
from tests.support.commands import raftmq
from tests.upgrade.earlier import MixedVersionCluster, NoHistory, check_out

pytestmark = pytest.mark.slow

TASKS = 30
WAIT_S = 30.0


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("tls") / "ca")


@pytest.fixture(scope="module")
def used(authority: Authority) -> TlsFiles:
    """The certificate that all nodes use. One test replaces its files."""
    return authority.issue("used", "127.0.0.1", "localhost")


@pytest.fixture(scope="module")
def cluster(used: TlsFiles, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("cluster"), settings=settings_of(used)) as cluster:
        cluster.wait_settled()
        yield cluster


def url_of(cluster: Cluster, trust: TlsFiles, ca: str | None = None) -> str:
    nodes = ",".join(node.address for node in cluster.nodes)
    return f"raftmqs://{nodes}//?ca={ca or trust.ca}"


def test_kombu_accepts_rabbitmq_and_redis_ssl_options(cluster: Cluster, used: TlsFiles) -> None:
    for ssl_options in (
        {"ca_certs": used.ca, "cert_reqs": ssl.CERT_REQUIRED},
        {"ssl_ca_certs": used.ca, "ssl_cert_reqs": "required", "ssl_keyfile": None},
    ):
        with Connection(cluster.url, ssl=ssl_options) as connection:
            queue = connection.SimpleQueue("said")
            queue.put({"for": "kombu"})
            message = queue.get(timeout=WAIT_S)
            assert message.payload == {"for": "kombu"}
            message.ack()
            assert connection.as_uri().startswith("raftmqs://")
            queue.close()


def test_locks_and_caches_work_over_tls(cluster: Cluster, used: TlsFiles) -> None:
    url = url_of(cluster, used)
    with Client(url) as client:
        with client.lock("door", ttl=5.0):
            pass
        client.cache("prices").put("a", 1)
        assert client.cache("prices").get("a") == 1
    region = make_region().configure("raftmq", arguments={"url": url})
    assert region.get_or_create("b", lambda: 2) == 2


def test_tls_worker_continues_when_node_is_killed(
    cluster: Cluster, used: TlsFiles, tmp_path: Path
) -> None:
    url = url_of(cluster, used)
    app = Celery("tests", broker=url, backend=url, set_as_current=False)
    settings = {"task_ignore_result": False, "result_backend": url}
    with Worker(url, tmp_path, pool="solo", configuration=settings, mingle=True) as worker:
        worker.wait_ready()
        path = str(tmp_path / "lines")
        results = [
            app.send_task("tests.support.celery_app.record", (path, number))
            for number in range(TASKS // 2)
        ]
        results[0].get(timeout=WAIT_S)
        victim = cluster.leader_of_queue("celery")
        cluster.kill(victim)
        results += [
            app.send_task("tests.support.celery_app.record", (path, number))
            for number in range(TASKS // 2, TASKS)
        ]
        for result in results:
            result.get(timeout=WAIT_S)
        cluster.restart(victim)
        cluster.wait_ready()
    numbers = {int(line.split()[0]) for line in Path(path).read_text().splitlines()}
    assert numbers == set(range(TASKS))


def shown_by(cluster: Cluster) -> list[str]:
    """Return the certificates that new connections get on the client and HTTP ports."""
    places = [(node.port, node.http_port) for node in cluster.nodes]
    return [ssl.get_server_certificate(("127.0.0.1", port)) for pair in places for port in pair]


def test_certificates_are_rotated_under_load(
    cluster: Cluster, used: TlsFiles, authority: Authority
) -> None:
    """Clients with and without TLS continue and lose no messages."""
    ended = threading.Event()
    sent: list[int] = []
    flowing: set[str] = set()

    def publish(url: str, queue: str) -> None:
        with Client(url) as client:
            client.declare_queue(queue)
            number = 0
            while not ended.is_set():
                client.publish(b"%d" % number, "", queue)
                flowing.add(queue)
                number += 1
            assert client.inspect("queues")
            sent.append(number)

    urls = {"sealed": url_of(cluster, used), "clear": cluster.url}
    threads = [threading.Thread(target=publish, args=(url, name)) for name, url in urls.items()]
    for thread in threads:
        thread.start()
    eventually(lambda: len(flowing) == len(urls), WAIT_S, "a message of each client")
    before = set(shown_by(cluster))
    new = authority.issue("new", "127.0.0.1", "localhost")
    for path, source in ((used.key, new.key), (used.cert, new.cert)):
        Path(path).write_bytes(Path(source).read_bytes())
    for node in cluster.nodes:
        assert node.process is not None
        os.kill(node.process.pid, signal.SIGHUP)
    eventually(lambda: not before & set(shown_by(cluster)), WAIT_S, "the new certificate")
    assert len(set(shown_by(cluster))) == 1
    with Client(urls["sealed"]) as late:
        assert late.is_linked
    ended.set()
    for thread in threads:
        thread.join(WAIT_S)
    assert len(sent) == 2
    assert min(sent) > 0
    assert sum(cluster.queue(name).ready for name in urls) == sum(sent)
    assert all("new connections use the new certificate" in node.log() for node in cluster.nodes)


def test_cli_uses_tls_and_metrics_report_certificate_expiry(
    cluster: Cluster, used: TlsFiles
) -> None:
    def run(*words: str, **environment: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [sys.executable, "-m", "broker.cli", *words],
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
            cwd=ROOT,
            env=python_environment(**environment),
        )

    assert "ready" in run("status", "--url", url_of(cluster, used)).stdout
    place = f"https://localhost:{cluster.nodes[0].http_port}"
    listed = run("queue", "list", "--url", place)
    assert listed.returncode == 2
    assert "specify the CA file with ?ca=FILE in the URL or in RAFTMQ_CA" in listed.stderr
    assert run("queue", "list", "--url", place, RAFTMQ_CA=used.ca).returncode == 0
    left_s = cluster.nodes[0].metric("raftmq_certificate_expires_seconds")
    assert 29 * 86_400 < left_s < 30 * 86_400
    assert cluster.status("n1").tls


def test_doctor_names_the_certificate_of_a_node_that_it_does_not_trust(
    used: TlsFiles, tmp_path: Path
) -> None:
    other = Authority(tmp_path / "other").issue("n2", "127.0.0.1")
    (both := tmp_path / "both.crt").write_text(
        Path(used.ca).read_text() + Path(other.ca).read_text()
    )
    with Cluster(tmp_path, 2, settings=settings_of(used) | {"RAFTMQ_TLS_CA": str(both)}) as cluster:
        cluster.kill("n2")
        cluster.settings |= {"RAFTMQ_TLS_CERT": other.cert, "RAFTMQ_TLS_KEY": other.key}
        cluster.restart("n2")
        cluster.wait_settled()
        url = f"raftmqs://{cluster.node('n1').address}//?ca={used.ca}"
        report = " ".join(raftmq("doctor", "--url", url, cwd=tmp_path).stdout.split())
    assert f"n2 was not checked: {cluster.node('n2').address} is reachable, but" in report
    assert "does not contain the CA that signed its certificate" in report


def test_tls_cluster_works_with_plaintext_node_and_client_of_latest_release(
    used: TlsFiles, tmp_path: Path
) -> None:
    """Nodes use TLS with each other and plaintext with the node that has no certificate."""
    try:
        code = check_out(tmp_path / "earlier")
    except NoHistory as why:
        pytest.skip(str(why))
    mixed = MixedVersionCluster(tmp_path / "cluster", code, **settings_of(used))
    mixed.earlier.clear()
    with mixed:
        mixed.kill("n1")
        mixed.settings.clear()
        mixed.restart("n1")
        mixed.wait_ready()
        with Client(url_of(mixed, used)) as client:  # n1 is skipped
            client.declare_queue("both")
            for number in range(10):
                client.publish(b"%d" % number, "", "both")
        program = (
            "from broker.client import Client\n"
            f"client = Client({mixed.url!r})\n"
            "client.publish(b'old', '', 'both')\n"
            "client.close()\n"
        )
        with (tmp_path / "program.log").open("wb") as log:
            done = mixed.run_earlier([sys.executable, "-c", program], tmp_path, log)
            assert done.wait(60) == 0, (tmp_path / "program.log").read_text()
        assert mixed.queue("both").ready == 11
        n2, n3 = mixed.nodes[1:]
        assert f"127.0.0.1:{mixed.nodes[0].peer_port} has no certificate" in n2.log()
        assert f"127.0.0.1:{n3.peer_port} has no certificate" not in n2.log()
