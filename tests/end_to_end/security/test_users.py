"""Tests for logins: the user commands and the errors that rejected clients get."""

import itertools
import json
import re
import subprocess
import sys
import traceback
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from amqp import exceptions as amqp
from celery import Celery
from click.testing import CliRunner, Result
from kombu.exceptions import OperationalError

from broker.cli import cli
from broker.client import Client
from broker.errors import AccessRefused, ConnectFailed, NotFound, SessionExpired
from broker.security.tls import TlsFiles, server_context
from tests.broker.server.tls import NAMES, Echo
from tests.end_to_end.security.from_afar import ALONE, NETWORK
from tests.support.celery_app import URL, record
from tests.support.celery_worker import Worker, send
from tests.support.certificates import PASSWORD, Authority, secured_by
from tests.support.cluster import ROOT, Cluster, eventually, python_environment

pytestmark = pytest.mark.slow

WAIT_S = 30.0
Urls = Callable[..., str]


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return Authority(tmp_path_factory.mktemp("tls") / "ca")


@pytest.fixture(scope="module")
def trust(authority: Authority) -> TlsFiles:
    return authority.issue("node", "127.0.0.1")


@pytest.fixture(scope="module")
def cluster(trust: TlsFiles, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("cluster"), settings=secured_by(trust)) as cluster:
        cluster.wait_settled()
        yield cluster


@pytest.fixture
def url(cluster: Cluster, trust: TlsFiles) -> Urls:
    """A function that builds a URL from a login and a virtual host."""
    nodes = ",".join(node.address for node in cluster.nodes)

    def make(login: str, vhost: str = "shop") -> str:
        return f"raftmqs://{login}@{nodes}/{vhost}?ca={trust.ca}"

    return make


@pytest.fixture
def admin(url: Urls) -> Iterator[Client]:
    with Client(url(f"admin:{PASSWORD}", "")) as client:
        yield client


@pytest.fixture
def shop(admin: Client) -> Iterator[str]:
    """The login, as `name:password`, of a user for the virtual host "shop"."""
    yield f"shop:{admin.add_user('shop', {'shop': 'app'})}"
    if any(user.name == "shop" for user in admin.users()):
        admin.delete_user("shop")


@pytest.fixture
def raftmq(url: Urls, tmp_path: Path) -> Callable[..., Result]:
    """A function that runs a command as the admin, with the password in a file."""
    file = tmp_path / "password"
    file.write_text(f"{PASSWORD}\n")
    environment = {
        "RAFTMQ_URL": url("", "").replace("//@", "//"),
        "RAFTMQ_USER": "admin",
        "RAFTMQ_PASSWORD_FILE": str(file),
    }

    def run(*words: str, given: str | None = None, code: int = 0) -> Result:
        result = CliRunner(env=environment).invoke(cli, words, input=given)
        assert result.exit_code == code, result.output
        return result

    return run


def test_cli_manages_users_passwords_and_roles(raftmq: Callable[..., Result], url: Urls) -> None:
    added = raftmq("user", "add", "till", "--vhost", "shop")
    first = added.stdout.strip()
    assert "added user 'till': app in shop" in added.stderr
    with Client(url(f"till:{first}")) as till:
        till.declare_queue("bills")
        second = raftmq("user", "password", "till", "--keep-old", "7d").stdout.strip()
        for password in (first, second):
            Client(url(f"till:{password}")).open().close()
        for given, is_short in (("\ufeffof me\r\n", True), ("of my own\n", False)):
            done = raftmq("user", "password", "till", "--password-file", "-", given=given)
            assert ("the password is short" in done.stderr) == is_short
        Client(url("till:of%20my%20own")).open().close()
        with pytest.raises(AccessRefused, match="the password is wrong"):
            Client(url(f"till:{first}")).open()
        till.declare_queue("bills")  # an open session stays valid
    raftmq("user", "grant", "till", "--role", "monitor", "--vhost", "shop")
    with Client(url("till:of%20my%20own")) as till:
        with pytest.raises(AccessRefused, match=r"requires the app role .*'till' has monitor"):
            till.declare_queue("more bills")
        listed = json.loads(raftmq("user", "list", "--json").stdout)
        assert [user["name"] for user in listed] == ["admin", "till"]
        assert listed[1]["grants"] == {"shop": "monitor"}
        assert "monitor in shop" in raftmq("user", "list").stdout
        raftmq("user", "revoke", "till", "--vhost", "other", code=1)
        raftmq("user", "revoke", "till", "--vhost", "shop")
        with pytest.raises(AccessRefused, match="may not use virtual host 'shop'"):
            till.declare_queue("bills")
    place = url("till:of%20my%20own", "other")
    assert "specify another virtual host" in raftmq("queue", "list", "--url", place, code=1).output
    assert raftmq("user", "show", "till").stdout.split() == ["user", "till", "passwords", "1"]
    assert "nothing was changed" in raftmq("user", "delete", "till", "--dry-run").stdout
    raftmq("user", "delete", "till")
    assert "there is no user 'till'" in raftmq("user", "delete", "till", code=1).output


def test_admin_ends_session_of_another_user(admin: Client, shop: str, url: Urls) -> None:
    with Client(url(shop)) as other:
        other.declare_queue("bills")
        admin.end_session(other.session)
        with pytest.raises(SessionExpired):
            other.declare_queue("bills")
    with pytest.raises(NotFound):
        admin.end_session(1)


def test_http_based_commands_authenticate(raftmq: Callable[..., Result]) -> None:
    assert "ready" in raftmq("status").stdout
    assert "queues_max" in raftmq("cluster", "limits").stdout
    assert "security is on" in raftmq("security", "status").stdout


def sent(url: str, timeout_s: float = 1.5) -> str:
    """Send a task, expecting a failure, and return the traceback.

    TLS errors are retried for `timeout_s`, whereas a rejected login fails immediately.
    """
    app = Celery("tests", broker=url, set_as_current=False)
    app.conf.update(task_publish_retry=False, broker_connection_timeout=timeout_s)
    with pytest.raises((amqp.AccessRefused, OperationalError)) as caught:
        app.send_task("tests.support.celery_app.add", (1, 2))
    return "".join(traceback.format_exception(caught.value))


def test_login_and_tls_errors_are_explained_in_client_and_log(
    cluster: Cluster, admin: Client, shop: str, url: Urls, authority: Authority
) -> None:
    """tests/broker/server/test_tls.py covers more certificate errors."""
    named = url(shop).replace("127.0.0.1", "localhost")
    stranger = Authority(authority.folder / "stranger")
    admin.add_user("looks", {"shop": "monitor"}, "of who looks")
    faults = {
        url("shop:a-guess"): ("user 'shop' does not exist, or the password is wrong", ""),
        url("shop"): ("this cluster requires a user and a password: include them", ""),
        url(shop, "other"): ("user 'shop' may not use virtual host 'other': an admin can", ""),
        url("looks:of%20who%20looks"): ("requires the app role in virtual host 'shop', but", ""),
        url(shop).replace(authority.ca, stranger.ca): (
            f"{stranger.ca} does not contain the CA that signed its certificate: specify the CA",
            "does not trust the CA",
        ),
        named: (
            "its certificate is not valid for localhost: connect with a name that",
            "connects with a name that the certificate covers",
        ),
    }

    def wait_logged(text: str) -> None:
        eventually(lambda: any(text in node.log() for node in cluster.nodes), WAIT_S, text)

    for place, (sentence, logged) in faults.items():
        told = sent(place) if logged else sent(place, WAIT_S)
        assert sentence in told
        assert not any(each in told for each in ("a-guess", shop, "of who looks", "of%20"))
        wait_logged(logged or sentence)


def test_throttled_login_reports_delay_and_then_succeeds(
    cluster: Cluster, trust: TlsFiles, shop: str
) -> None:
    def open_at_one_node(login: str, limit_s: float) -> str:
        """Return the error that prevented a session, or "" on success."""
        url = f"raftmqs://{login}@{cluster.nodes[0].address}/shop?ca={trust.ca}"
        try:
            with Client(url, connect_timeout=limit_s) as client:
                client.open()
        except (AccessRefused, ConnectFailed) as fault:
            return str(fault)
        return ""

    with ThreadPoolExecutor(11) as guessing:
        list(guessing.map(lambda n: open_at_one_node(f"shop:guess{n}", 10), range(11)))
    wait = r"too many wrong passwords for 'shop' from this address: try again in \d+ s$"
    guesses = itertools.count(11)
    eventually(
        lambda: re.search(wait, open_at_one_node(f"shop:guess{next(guesses)}", 0.9)),
        WAIT_S,
        "the reason, in the program",
    )
    assert open_at_one_node(shop, 60) == ""


def test_expired_certificate_is_reported(
    authority: Authority, caplog: pytest.LogCaptureFixture
) -> None:
    """A node does not start with an expired certificate, so this uses a bare TLS port."""
    old = authority.issue("old", "127.0.0.1", days=-1)
    with Echo(server_context(old, NAMES)) as port:
        told = sent(f"raftmqs://127.0.0.1:{port.number}//?ca={authority.ca}")
    assert "its certificate has expired: replace the --tls-cert and --tls-key files" in told
    assert "reports that this node's certificate has expired: replace the" in caplog.text


def test_tls_connection_to_plaintext_cluster_is_explained(tmp_path: Path) -> None:
    with Cluster(tmp_path, nodes=1) as plain:
        plain.wait_ready()
        told = sent(plain.url.replace("raftmq://", "raftmqs://"))
        assert "does not use TLS: give it a certificate" in told
        assert "requested TLS, but this node has no certificate: set" in plain.nodes[0].log()


def test_plaintext_from_remote_machine_is_rejected(tmp_path: Path) -> None:
    if subprocess.run([*ALONE, "ip", "link"], capture_output=True, check=False).returncode:
        pytest.skip("this machine allows no network namespaces")
    program = (sys.executable, "-m", "tests.end_to_end.security.from_afar", str(tmp_path))
    done = subprocess.run(
        [*ALONE, "sh", "-c", NETWORK, "sh", *program],
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
        cwd=ROOT,
        env=python_environment(),
    )
    sentence = "this cluster requires TLS for remote clients: use raftmqs:// instead of raftmq://"
    assert f"AccessRefused: {sentence}" in done.stderr
    assert f"refused: {sentence}" in done.stdout
    assert "(403, b'" in done.stdout
    assert "use https:// instead of http://, or raftmqs://" in done.stdout
    assert PASSWORD not in done.stdout + done.stderr


def test_deleted_user_gets_authentication_error(
    cluster: Cluster, admin: Client, shop: str, url: Urls
) -> None:
    app = Celery("tests", broker=url(shop), backend=url(shop), set_as_current=False)
    result = app.send_task("tests.support.celery_app.add", (1, 2))
    admin.delete_user("shop")
    for call in (
        lambda: app.send_task("tests.support.celery_app.add", (1, 2)),
        lambda: result.get(timeout=WAIT_S),
    ):
        with pytest.raises(Exception, match="user 'shop' does not exist, or the password is"):
            call()


def test_worker_exits_when_login_is_rejected(url: Urls, tmp_path: Path) -> None:
    with Worker(url("shop:wrong"), tmp_path, pool="solo", mingle=True) as worker:
        assert worker.process is not None
        assert worker.process.wait(WAIT_S) != 0
        assert "AccessRefused: user 'shop' does not exist, or the password is" in worker.log()
        assert "wrong@" not in worker.log()


def test_beat_exits_when_login_is_rejected(url: Urls, tmp_path: Path) -> None:
    done = subprocess.run(
        [sys.executable, "-m", "celery", "-A", "tests.support.celery_app", "beat", "-S", "raftmq"],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
        cwd=ROOT,
        env=python_environment(**{URL: url("shop:a-guess")}),
    )
    assert done.returncode != 0
    assert "user 'shop' does not exist, or the password is wrong" in done.stderr
    assert "a-guess" not in done.stdout + done.stderr


@pytest.mark.parametrize("pool", [pytest.param("solo", marks=pytest.mark.long), "prefork"])
def test_worker_continues_once_its_deleted_user_is_added_again(
    admin: Client, shop: str, url: Urls, tmp_path: Path, pool: str
) -> None:
    with Worker(url(shop), tmp_path, pool=pool, mingle=True) as worker:
        worker.wait_ready()
        admin.delete_user("shop")
        eventually(lambda: "the session: user 'shop' " in worker.log(), WAIT_S, "a rejection")
        admin.add_user("shop", {"shop": "app"}, password=shop.partition(":")[2])
        send(url(shop), record, str(tmp_path / "lines"), 1)
        eventually((tmp_path / "lines").exists, WAIT_S, "the task to run")


def test_worker_continues_after_password_rotation(
    cluster: Cluster, admin: Client, shop: str, url: Urls, tmp_path: Path
) -> None:
    """The password file is replaced while the old password is still valid."""
    file, lines = tmp_path / "password", tmp_path / "lines"
    file.write_text(shop.partition(":")[2])
    place = f"{url('shop')}&password_file={file}"
    app = Celery("tests", broker=place, set_as_current=False)
    with Worker(place, tmp_path, pool="solo", mingle=True) as worker:
        worker.wait_ready()
        admin.set_user("shop", password="another one", keep_old=60.0)
        file.write_text("another one")
        admin.set_user("shop", password="another one")  # revokes the old password
        own = next(each["node"] for each in admin.inspect("sessions") if each["user"] == "shop")
        cluster.kill(own)
        app.send_task("tests.support.celery_app.record", (str(lines), 1))
        eventually(lines.exists, WAIT_S, "the task to run")
        cluster.restart(own)
        cluster.wait_ready()
