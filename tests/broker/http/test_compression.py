"""Tests for response compression and ETags."""

import gzip

import pytest
from aiohttp import web

from broker.http import endpoints
from broker.http.endpoints import LARGE_BYTES, apply_etag_and_gzip

GZIP = {"Accept-Encoding": "gzip, br"}


@pytest.mark.parametrize("size", [2_000, 2 * LARGE_BYTES])
def test_response_is_compressed_and_has_etag(size: int, monkeypatch: pytest.MonkeyPatch) -> None:
    body = b"a" * size
    sent = apply_etag_and_gzip(web.Response(body=body), GZIP)
    assert sent.headers["Content-Encoding"] == "gzip"
    assert isinstance(sent.body, bytes)
    assert gzip.decompress(sent.body) == body
    assert apply_etag_and_gzip(web.Response(body=body), {}).body == body
    known = apply_etag_and_gzip(
        web.Response(body=body), {"If-None-Match": f'"x", {sent.headers["ETag"]}'}
    )
    assert (known.status, known.body) == (304, None)
    other = apply_etag_and_gzip(
        web.Response(body=body + b"b"), {"If-None-Match": sent.headers["ETag"]}
    )
    assert other.status == 200
    if size > LARGE_BYTES:  # large responses are compressed once and cached
        monkeypatch.setattr(endpoints, "gzip", None)
        assert apply_etag_and_gzip(web.Response(body=body), GZIP).body == sent.body


def test_small_responses_and_errors_are_sent_unchanged() -> None:
    assert apply_etag_and_gzip(web.Response(body=b"a"), GZIP).body == b"a"
    fault = web.Response(body=b"a" * 5000, status=404)
    assert "ETag" not in apply_etag_and_gzip(fault, GZIP).headers
