"""Tests of `ca_data` and of URL lists, which clients, brokers and backends must parse alike."""

from urllib.parse import urlsplit

import pytest
from kombu import Connection
from kombu.utils.url import sanitize_url

from broker.cli.addresses import split_urls, without_login
from broker.cli.contexts import without_password
from broker.client.session.ca_data import CHARS_MAX
from broker.client.session.url import Address, _warn_about_conflict, parse_nodes, parse_url, render
from broker.errors import ConfigError
from kombu_transport.runtime import link
from kombu_transport.url import address_of
from tests.support.certificates import Authority, ca_data_of

PARSERS = {
    "client": parse_url,
    "command": lambda url: parse_url(*split_urls(url.split())),
    "broker": lambda url: address_of(Connection(url).clone()),
    "backend": link.address_of,
}
each_parser = pytest.mark.parametrize("parse", PARSERS.values(), ids=list(PARSERS))


@pytest.fixture(scope="module")
def ca(tmp_path_factory: pytest.TempPathFactory) -> str:
    return Authority(tmp_path_factory.mktemp("tls") / "ca").ca


@each_parser
@pytest.mark.parametrize("hosts", ["a", "a,b,c", "a,b:1", "a:1,b:2,c:3", "[::1],[::2]"])
def test_printed_url_round_trips_and_suits_other_parsers(parse, hosts: str, ca: str) -> None:
    address = Address(
        parse_nodes(hosts),
        "a;b",
        "u",
        "secret;",
        True,
        ca_data=ca_data_of(ca, ca),
        safe_defaults=True,
    )
    url = render(address)
    assert parse(url) == address
    assert urlsplit(url).port in (None, 1, 7650)
    assert "secret" not in sanitize_url(url)


def test_printed_hosts_omit_default_port() -> None:
    assert render(parse_url("a:7650,b:7650,c")) == "raftmq://a,b,c//"


@each_parser
@pytest.mark.parametrize(
    "url",
    [
        "raftmqs://u:p@a:1/v?ca=x;raftmqs://u:p@b:2/v?ca=x",
        "raftmqs://u:p@a:1/v?ca=x ; raftmqs://b:2;",
        "raftmqs://u:p@a:1/v;raftmqs://b:2/v?ca=x",
        "raftmqs://u:p@a:1/v?ca=x;raftmqs://b:2//",
        "raftmqs://u:p@a:1//;raftmqs://b:2/v?ca=x",
        "raftmqs://u:p@a:1;raftmqs://b:2/v?ca=x",
    ],
)
def test_list_equals_comma_form(parse, url: str, caplog) -> None:
    _warn_about_conflict.cache_clear()
    assert parse(url) == parse_url("raftmqs://u:p@a:1,b:2/v?ca=x")
    assert not caplog.text


@each_parser
@pytest.mark.parametrize(
    ("path", "vhost"), [("/shop", "shop"), ("/shop/", "shop"), ("//shop", "/shop"), ("//", "/")]
)
def test_virtual_host_at_end_of_printed_list_applies_to_all(parse, path: str, vhost: str) -> None:
    address = Address(parse_nodes("a:1,b:2,c:3"))
    assert parse(render(address).rstrip("/") + path) == Address(address.nodes, vhost)


@each_parser
@pytest.mark.parametrize(
    ("rest", "error"),
    [
        (";raftmq://b/v", "cannot be mixed"),
        (";redis://b/v", "URL scheme"),
        ("?ca=x&ca_data=AAAA", "cannot be combined"),
        ("?ca_data=AAAA&ca_data=AAAA", "only once"),
        ("?ca_data=MIIB...", "abbreviated"),
        ("?ca_data=é", "damaged"),
        ("?ca_data==", "damaged"),
        ("?safe_defaults=yes", "1 or 0"),
        ("?safe_def", "incomplete"),
    ],
)
def test_invalid_url_is_rejected_without_password(parse, rest: str, error: str) -> None:
    with pytest.raises(ConfigError, match=error) as caught:
        parse(f"raftmqs://u:secret@a/v{rest}")
    assert "secret" not in str(caught.value)


def test_single_url_may_contain_semicolons() -> None:
    assert parse_url("raftmq://u:p;q@a/v;w") == Address(("a:7650",), "v;w", "u", "p;q")


def test_truncation_within_any_certificate_is_rejected(ca: str) -> None:
    both = ca_data_of(ca, ca)
    for size in set(range(1, len(both))) - {len(ca_data_of(ca))}:
        with pytest.raises(ConfigError, match="truncated"):
            parse_url(f"raftmqs://a?ca_data={both[:size]}")


def test_ca_data_is_limited(ca: str) -> None:
    count = CHARS_MAX // len(ca_data_of(ca))
    assert parse_url(f"raftmqs://a?ca_data={ca_data_of(*[ca] * count)}").ca_data
    with pytest.raises(ConfigError, match="exceeds"):
        parse_url(f"raftmqs://a?ca_data={ca_data_of(*[ca] * (count + 2))}")


def test_ca_data_takes_precedence_over_broker_use_ssl(ca: str) -> None:
    url = f"raftmqs://u:p@a?ca_data={ca_data_of(ca)}"
    assert address_of(Connection(url, ssl={"ca_certs": "/x"}).clone()) == parse_url(url)


def test_displayed_urls_have_all_nodes_but_no_password_or_ca_data(ca: str) -> None:
    url = ";".join(f"raftmqs://u:secret@{n}//?ca_data={ca_data_of(ca)}" for n in ("a:1", "b:2"))
    for show in (parse_url, Connection, without_login, without_password):
        shown = repr(show(url))
        assert "a:1" in shown and "b:2" in shown and "secret" not in shown and len(shown) < 150


@each_parser
@pytest.mark.parametrize(
    ("rest", "warning"),
    [
        (";raftmqs://b/w", "their virtual host"),
        (";raftmqs://b/%2F", "their virtual host"),
        (";raftmqs://other@b/v", "their user"),
        (";raftmqs://u:secret2@b/v", "their password"),
        ("?ca=x;raftmqs://b/v?ca=y", "their ca"),
    ],
)
def test_first_url_wins_a_conflict_with_a_warning(parse, rest: str, warning: str, caplog) -> None:
    _warn_about_conflict.cache_clear()
    address = parse(f"raftmqs://u:secret@a/v{rest}")
    assert (address.user, address.password, address.vhost) == ("u", "secret", "v")
    assert address.ca != "y" and warning in caplog.text and "secret" not in caplog.text


@pytest.mark.parametrize("url", ["raftmq://a:1/v;b:2", "raftmq://a/v;", "raftmqs://a//?ca=/x;b:2"])
def test_client_splits_short_lists_as_celery_does(url: str) -> None:
    assert parse_url(url) == address_of(Connection(url))
