"""Tests of broker URL parsing from Kombu connections, TLS settings and password masking."""

import ssl
from typing import Any

import pytest
from celery import Celery
from kombu import Connection
from kombu.exceptions import OperationalError

import kombu_transport  # noqa: F401  (registers the scheme)
from broker.client.session.url import parse_url
from broker.errors import ConfigError
from kombu_transport import url
from kombu_transport.config import findings
from kombu_transport.errors import BrokerUnavailable
from kombu_transport.runtime import link as results_link
from kombu_transport.runtime.client import address_of_app
from kombu_transport.runtime.which_broker import is_raftmq_app
from tests.support.ports import free_port

ADAPTER = "kombu_transport.results:RaftMQBackend+"


def nodes(connection: Connection) -> tuple[str, ...]:
    return url.address_of(connection).nodes


def test_url_may_list_several_nodes() -> None:
    connection = Connection("raftmq://a:1,b:2//")
    assert nodes(connection) == ("a:1", "b:2")
    assert connection.as_uri() == "raftmq://a:1//;raftmq://b:2//"


def test_node_list_includes_alternate_urls_and_starts_with_current_one() -> None:
    connection = Connection("raftmq://a:1//;raftmq://b:2//;raftmq://c:3//")
    assert nodes(connection) == ("a:1", "b:2", "c:3")
    connection.maybe_switch_next()
    assert connection.hostname == "b"
    assert nodes(connection) == ("b:2", "a:1", "c:3")


@pytest.mark.parametrize(
    ("path", "vhost"),
    [
        ("", "/"),
        ("/", "/"),
        ("//", "/"),
        ("/shop", "shop"),
        ("/a%2Fb", "a/b"),
        ("/a/\n", "a"),
        ("/a%2F", "a/"),
    ],
)
def test_virtual_host_is_parsed_and_round_trips(path: str, vhost: str) -> None:
    connection = Connection(f"raftmq://a:1{path}")
    assert url.address_of(connection).vhost == vhost
    again = Connection(url.render(url.address_of(connection)))
    assert url.address_of(again).vhost == vhost


def test_virtual_host_may_be_passed_as_argument() -> None:
    assert url.address_of(Connection("raftmq://a:1", virtual_host="shop")).vhost == "shop"


def test_password_is_masked_in_uri_and_info() -> None:
    connection = Connection("raftmq://me:p%40ss@a:1,b:2/shop")
    assert connection.as_uri() == "raftmq://me:**@a:1/shop;raftmq://b:2/shop"
    assert (
        connection.as_uri(include_password=True) == "raftmq://me:p%40ss@a:1/shop;raftmq://b:2/shop"
    )
    shown = connection.info()
    assert shown.pop("password") == "p@ss"
    assert "p@ss" not in str(shown) and "p%40ss" not in str(shown)
    address = url.address_of(connection.clone())
    assert (address.user, address.password, address.vhost) == ("me", "p@ss", "shop")


def test_callable_password_is_evaluated_lazily() -> None:
    asked = []

    def password() -> str:
        asked.append(1)
        return "fresh"

    connection = Connection("raftmq://a:1", userid="me", password=password)
    assert connection.as_uri() == "raftmq://me:**@a:1//"
    assert not asked
    assert url.address_of(connection).password == "fresh"


def test_unescaped_semicolon_in_password_is_rejected_without_leak() -> None:
    for read in (lambda text: url.address_of(Connection(text)), results_link.address_of):
        with pytest.raises(ConfigError, match="%3B") as caught:
            read("raftmq://app:2024;tail@h//")
        assert "2024" not in str(caught.value) and "tail" not in str(caught.value)


def test_result_backend_merges_nodes_of_all_urls() -> None:
    read = results_link.address_of
    assert read("raftmq://a:1,b:2/shop/\n") == read("raftmq://a:1/shop; raftmq://b:2/shop ;")
    assert read("raftmq://").nodes == read(None).nodes == ("127.0.0.1:7650",)


@pytest.mark.parametrize(
    "alternates",
    [
        "raftmq://u:secret@a:1,b:2/v;raftmq://u:secret@c:3,d:4/v",
        "raftmq://a:1,b:2/v;raftmq://c:3,d:4/v",
    ],
)
@pytest.mark.parametrize("as_list", [False, True])
def test_alternate_urls_keep_all_their_nodes_after_failover(alternates: str, as_list) -> None:
    connection = Connection(alternates.split(";") if as_list else alternates)
    shown = {**connection.info(), "password": None}  # what `celery inspect stats` shows
    assert "secret" not in str(shown)
    connection.maybe_switch_next()
    for each in (connection, connection.clone()):
        address = url.address_of(each)
        assert address.nodes == ("a:1", "b:2", "c:3", "d:4")
        assert address.vhost == "v"
        assert address.password == ("secret" if "secret" in alternates else "")


def test_connection_error_lists_nodes_of_all_alternates() -> None:
    """Kombu switches to the next alternate after each failed attempt."""
    nodes = [f"127.0.0.1:{free_port()}" for _ in range(4)]
    url = f"raftmq://{nodes[0]},{nodes[1]}//;raftmq://{nodes[2]},{nodes[3]}//"
    with Connection(url, connect_timeout=0.1) as connection:
        with pytest.raises(OperationalError, match="could not connect") as caught:
            connection.ensure_connection(max_retries=3, interval_start=0, interval_step=0)
        assert all(node in str(caught.value) for node in nodes)


@pytest.mark.parametrize("wrong", ["raftmq://a:port", "raftmq://a:1,,b:2", "raftmq://a:1?x=1"])
def test_invalid_url_raises_config_error(wrong: str) -> None:
    with pytest.raises(ConfigError, match="URL"):
        url.address_of(Connection(wrong))


@pytest.mark.parametrize(
    ("wish", "files"),
    [
        ({"ssl": True}, ("", "", "")),
        ({"ssl": {"ca_certs": "/a", "certfile": "/b", "keyfile": "/c"}}, ("/a", "/b", "/c")),
        ({"ssl": {"ssl_ca_certs": "/a", "ssl_cert_reqs": "required"}}, ("/a", "", "")),
        ({"ssl": {"ca_certs": "/a", "cert_reqs": ssl.CERT_REQUIRED}}, ("/a", "", "")),
        ({"transport_options": {"ssl": True}}, ("", "", "")),
    ],
)
def test_ssl_option_enables_tls_with_given_files(
    wish: dict[str, Any], files: tuple[str, str, str]
) -> None:
    for given in ("raftmq://u:p@h//", "raftmqs://u:p@h//"):
        address = url.address_of(Connection(given, **wish))
        assert address.tls
        assert (address.ca, address.cert, address.key) == files
        assert url.render(address).startswith("raftmqs://u:p@h:7650//")
        assert parse_url(url.render(address)) == address


def test_tls_options_in_url_take_precedence() -> None:
    connection = Connection("raftmqs://h//?ca=/own,%3B.pem", ssl={"ca_certs": "/other"})
    _ = connection.transport  # splits the alternates and hides the credentials
    assert url.address_of(connection).ca == "/own,;.pem"
    assert "ca=/own" in connection.as_uri()


@pytest.mark.parametrize(
    ("wish", "named"),
    [
        ({"cert_reqs": ssl.CERT_NONE}, "cert_reqs is CERT_NONE.*ca_certs"),
        ({"ssl_cert_reqs": "none"}, "ssl_cert_reqs is CERT_NONE.*ca_certs"),
        ({"ssl_check_hostname": False}, "ssl_check_hostname is False"),
        ({"ca_cert": "/a"}, "unknown key 'ca_cert'; use ca_certs"),
    ],
)
def test_certificate_verification_cannot_be_disabled(wish: dict[str, Any], named: str) -> None:
    with pytest.raises(ConfigError, match=f"broker_use_ssl.*{named}"):
        Connection("raftmq://127.0.0.1", ssl=wish).connect()


def test_alternates_cannot_mix_tls_and_plaintext() -> None:
    with pytest.raises(ConfigError, match="cannot be mixed"):
        url.address_of(Connection("raftmqs://h//;raftmq://i//"))
    assert url.merge_urls(["raftmqs://h", "i"]).tls


def test_locks_results_and_caches_inherit_broker_tls() -> None:
    app = Celery("encrypted", broker="raftmq://h", backend="raftmq://h", set_as_current=False)
    assert not address_of_app(app).tls
    app.conf.broker_use_ssl = {"ca_certs": "/a.pem"}
    assert address_of_app(app).ca == "/a.pem"
    assert app.backend.link.address.ca == "/a.pem"


def test_result_backend_ignores_ssl_settings_of_other_broker() -> None:
    app = Celery("other", broker="redis://h", backend="raftmq://h", set_as_current=False)
    app.conf.broker_use_ssl = {"ssl_cert_reqs": ssl.CERT_NONE}
    assert not app.backend.link.address.tls
    own = Celery("own", broker="redis://h", backend="raftmq://h", set_as_current=False)
    own.conf.result_backend_transport_options = {"ssl": True}
    assert own.backend.link.address.tls


@pytest.mark.slow
@pytest.mark.parametrize("wish", [False, None, {}])
def test_falsy_ssl_option_is_accepted(wish: Any) -> None:
    with pytest.raises(BrokerUnavailable):
        Connection(f"raftmq://127.0.0.1:{free_port()}", ssl=wish, connect_timeout=0.2).connect()


@pytest.mark.parametrize(
    ("host", "port", "nodes"),
    [
        ("::1", 99, ("[::1]:99",)),
        ("[::1]", 99, ("[::1]:99",)),
        ("2001:db8::1", None, ("[2001:db8::1]:7650",)),
        ("h", 99, ("h:99",)),
        ("h:1,[::1]:2", 99, ("h:1", "[::1]:2")),
    ],
)
def test_hostname_may_be_ipv6_address(host: str, port: int | None, nodes: tuple[str, ...]) -> None:
    connection = Connection(transport="raftmq", hostname=host, port=port)
    assert url.address_of(connection).nodes == nodes


@pytest.mark.parametrize(
    ("path", "text"),
    [("/0", "no numbered databases"), ("//,raftmq://b//", "List all nodes"), ("/shop", "")],
)
def test_suspicious_virtual_host_logs_warning(
    path: str, text: str, caplog: pytest.LogCaptureFixture
) -> None:
    findings._logged.clear()
    connection = Connection(f"raftmq://127.0.0.1:{free_port()}{path}", connect_timeout=0.1)
    with pytest.raises(OperationalError):
        connection.ensure_connection(max_retries=0, timeout=0.1)
    assert text in caplog.text
    assert bool(text) == ("selects virtual host" in caplog.text)


@pytest.mark.parametrize("scheme", ["http", "https"])
def test_http_url_is_rejected_as_broker_url(scheme: str) -> None:
    with pytest.raises(ConfigError, match="For RaftMQ, use raftmq://"):
        Connection(f"{scheme}://127.0.0.1:7652")


def test_url_with_single_slash_logs_hint(caplog: pytest.LogCaptureFixture) -> None:
    """Kombu treats such a string as the host name of a RabbitMQ server, not as a URL."""
    for broker in "raftmq:/me:s3cret@h1//", "raftmq", "memory://":
        app = Celery(broker=broker, set_as_current=False)
        is_raftmq_app(app)
    (line,) = caplog.messages
    assert "two slashes" in line and "s3cret" not in line
