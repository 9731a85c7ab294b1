"""Tests for URL parsing and for errors that name the invalid part."""

import re

import pytest

from broker.client.session.checks import check_name
from broker.client.session.url import Address, parse_url
from broker.errors import ConfigError, InvalidArgument


@pytest.mark.parametrize(
    ("url", "address"),
    [
        ("raftmq://h:1//", Address(("h:1",))),
        ("raftmq://h", Address(("h:7650",))),
        ("raftmq://h/", Address(("h:7650",))),
        ("raftmq://h/foo", Address(("h:7650",), "foo")),
        ("raftmq://h//foo", Address(("h:7650",), "/foo")),
        ("raftmq://h/foo/", Address(("h:7650",), "foo")),
        ("raftmq://h/foo//", Address(("h:7650",), "foo")),
        ("raftmq://h/foo%2F", Address(("h:7650",), "foo/")),
        ("raftmq://h/foo%20", Address(("h:7650",), "foo ")),
        (" raftmq://h/foo\r\n", Address(("h:7650",), "foo")),
        ("raftmq://a:1, b:2//\n", Address(("a:1", "b:2"))),
        ("raftmq://h/%2Ffoo", Address(("h:7650",), "/foo")),
        ("RaftMQ://a:1,b,a:1,c:3//", Address(("a:1", "b:7650", "c:3"))),
        ("raftmq://u@h", Address(("h:7650",), user="u")),
        ("raftmq://u:p%40%3a@h:9/v", Address(("h:9",), "v", "u", "p@:")),
        ("h", Address(("h:7650",))),
        ("192.0.2.1:5,h", Address(("192.0.2.1:5", "h:7650"))),
        ("raftmq://[::1]:5//", Address(("[::1]:5",))),
        (
            "raftmq://u@h/?password_file=/a%20b",
            Address(("h:7650",), user="u", password_file="/a b"),
        ),
    ],
)
def test_valid_url_is_parsed(url: str, address: Address) -> None:
    assert parse_url(url) == address


@pytest.mark.parametrize(
    ("url", "part"),
    [
        ("amqp://h", "scheme"),
        ("raftmq://", "host"),
        ("raftmq://h:x", "port"),
        ("raftmq://h:", "port"),
        ("raftmq://h:0", "port"),
        ("raftmq://h:70000", "port"),
        ("raftmq://a,,b", "host"),
        ("raftmq://h/v?x=1", "query"),
        ("raftmq://h/v?ca=/x", "query: .* raftmqs://"),
        ("raftmq://u:secret@h/v?password_file=/x", "query: .* cannot be combined with a password"),
        ("raftmq://a@b@h", "user"),
        ("", "host"),
    ],
)
def test_error_names_invalid_url_part(url: str, part: str) -> None:
    with pytest.raises(ConfigError, match=part):
        parse_url(url)


@pytest.mark.parametrize("place", range(3))
@pytest.mark.parametrize("sign", "/@#?")
def test_unescaped_password_is_rejected_and_not_shown(sign: str, place: int) -> None:
    # With digits before the special character, user and password look like host and port.
    password = ["2024{}tail", "K7x{}tail", "K7x{}tail@last"][place].format(sign)
    with pytest.raises(ConfigError, match=f"encode .*'{re.escape(sign)}' as %") as caught:
        parse_url(f"raftmq://app:{password}@h//")
    assert not re.search("2024|K7x|tail|last|app", str(caught.value))


@pytest.mark.parametrize("url", ["raftmq://u:secret@h:x//", "raftmq://u:secret", "u:s://secret@h"])
def test_url_error_does_not_leak_password(url: str) -> None:
    with pytest.raises(ConfigError) as caught:
        parse_url(url)
    assert "secret" not in str(caught.value)


def test_address_formatting_hides_password() -> None:
    address = parse_url("raftmq://u:secret@h/a%2Fb%40c%2F")
    assert "secret" not in address.as_url() + repr(address) + f"{address}"
    assert parse_url(address.as_url()).vhost == "a/b@c/"


def test_name_length_is_limited_in_bytes() -> None:
    check_name("queue", "x" * 255)
    with pytest.raises(InvalidArgument, match="queue"):
        check_name("queue", "x" * 256)
    with pytest.raises(InvalidArgument, match="routing_key"):
        check_name("routing_key", "\N{SNOWMAN}" * 86)
