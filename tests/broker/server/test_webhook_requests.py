"""Tests of single webhook requests against receivers that misbehave, and of URL handling."""

import ssl
import time
from email.utils import formatdate

import pytest

from broker.server.webhooks.request import send_request
from broker.server.webhooks.sender import wait_in_checks
from broker.wire.webhooks import URL_LENGTH_MAX, masked_url, url_error
from tests.support.certificates import Authority
from tests.support.ports import free_port
from tests.support.receiver import SECRET, Receiver


@pytest.fixture
def receiver(monkeypatch):
    monkeypatch.setenv("no_proxy", "*")
    with Receiver() as receiver:
        yield receiver


@pytest.mark.parametrize("behavior", ["hang", "drip"])
def test_request_ends_at_its_deadline(receiver, behavior):
    receiver.behavior = behavior
    assert send_request(receiver.url, b"{}", 0.2)[:2] == (False, "no response within 0.2 s")


def test_endless_response_is_not_read_to_its_end(receiver):
    receiver.behavior, start = "flood", time.monotonic()
    assert send_request(receiver.url, b"{}", 30).is_accepted
    assert time.monotonic() - start < 20


@pytest.mark.parametrize("status", [302, 307])
def test_redirect_is_a_failure_and_its_body_does_not_reveal_the_url(receiver, status):
    receiver.behavior, receiver.headers = status, {"Location": f"{receiver.origin}/other"}
    outcome = send_request(receiver.url, b"{}", 5)
    summary = f"HTTP {status} (redirects are not followed)"
    assert outcome[:3] == (False, summary, "Cannot POST /***/***")
    assert len(receiver.requests) == 1


def test_response_does_not_reveal_encoded_credentials(receiver):
    receiver.behavior = 401
    outcome = send_request(receiver.url.replace("//", "//ann:pass1@"), None, 5)
    assert outcome.body == "Cannot POST /***/*** Basic ***"


def test_retry_after_is_parsed_and_capped(receiver):
    receiver.behavior = 429
    date = formatdate(time.time() + 600, usegmt=True)
    for header, seconds in {"7": 7, "9" * 400: 3600, "soon": 0, "-1": 0, date: 600}.items():
        receiver.headers = {"Retry-After": header}
        assert send_request(receiver.url, b"{}", 5).retry_after_s == pytest.approx(seconds, 0.05)


def test_credentials_and_proxy_variables_are_used(receiver, monkeypatch):
    closed = f"127.0.0.1:{free_port()}"
    url = f"http://ann:p%40ss@{closed}/ping?a=1"
    assert send_request(url, None, 5)[:2] == (False, "connection refused")
    monkeypatch.setenv("no_proxy", "")
    monkeypatch.setenv("http_proxy", receiver.origin)
    assert send_request(url, None, 5).is_accepted
    (request,) = receiver.requests
    assert request.path == f"http://{closed}/ping?a=1"
    assert request.headers["Authorization"] == "Basic YW5uOnBAc3M="


@pytest.mark.slow
def test_certificate_is_verified_and_deadline_applies_with_tls(tmp_path, monkeypatch):
    monkeypatch.setenv("no_proxy", "*")
    files = Authority(tmp_path / "ca").issue("chat", "127.0.0.1")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(files.cert, files.key)
    with Receiver(context) as receiver:
        assert "untrusted" in send_request(receiver.url, b"{}", 5).summary
        monkeypatch.setenv("SSL_CERT_FILE", files.ca)
        assert send_request(receiver.url, b"{}", 5)[:3] == (True, "HTTP 200", "ok")
        receiver.behavior = "drip"
        assert not send_request(receiver.url, b"{}", 0.3).is_accepted


def test_backoff_doubles_up_to_its_limit():
    assert [wait_in_checks(n, heartbeat=False) for n in range(8)] == [0, 1, 2, 4, 8, 16, 20, 20]
    assert [wait_in_checks(n, heartbeat=True) for n in range(5)] == [4, 1, 2, 4, 4]


@pytest.mark.parametrize(
    ("url", "error"),
    [
        ("", "empty"),
        (f"example.com/{SECRET}", "must start with"),
        (f"ftp://example.com/{SECRET}", "must start with"),
        (f"<https://example.com/{SECRET}>", "brackets"),
        (f"https://example.com/\n{SECRET}", "line break"),
        (f"https://example.com/{SECRET}\u200b", "non-ASCII"),
        (f"https://example.com:{SECRET}", "port"),
        (f"https:///{SECRET}", "host"),
        (f"https://[::1/{SECRET}", "host"),
        (f"https://example..com/{SECRET}", "host"),
        ("https://example.com/***", "masked"),
        ("https://example.com/".ljust(URL_LENGTH_MAX + 1, "x"), "longer"),
    ],
    ids=lambda value: value[:30],
)
def test_invalid_url_is_explained_without_being_quoted(url, error):
    assert error in url_error(url) and SECRET not in url_error(url)


def test_masked_url_keeps_only_scheme_and_domain():
    masks = {
        f"https://a:{SECRET}@{SECRET}.example.com:8443/x?y#z": "https://***.example.com/***",
        "https://example.com/".ljust(URL_LENGTH_MAX, "x"): "https://example.com/***",
        f"http://[::1]:80/{SECRET}": "http://[::1]/***",
    }
    assert {url: url_error(url) or masked_url(url) for url in masks} == masks
