"""Tests that erasure decompresses what Kombu and Celery compress, within a limit."""

import pytest
from celery.backends.base import compress_payload
from kombu.compression import compress

from broker.text.encoded_bodies import DECOMPRESSED_MAX, searchable_body, searchable_result

JSON = {"content_type": "application/json"}


@pytest.mark.parametrize("method", ["gzip", "bzip2", "lzma", "zstd"])
def test_standard_compression_is_searched_up_to_limit(method):
    for size in (DECOMPRESSED_MAX, 2 * DECOMPRESSED_MAX):
        found = searchable_result(compress_payload(bytes(size), method))
        assert found.is_whole == (size == DECOMPRESSED_MAX)
        assert len(found.data) <= DECOMPRESSED_MAX + 1
    body, kind = compress(b'[["ann"]]', method)
    headers = {"task": "t", "compression": kind}
    assert searchable_body(JSON, headers, body) == (b'[["ann"]]', True)
    for damaged in (body[:-3], b"not compressed"):
        assert not searchable_body(JSON, headers, damaged).is_whole


def test_unknown_compression_is_unreadable():
    assert not searchable_body(JSON, {"compression": "application/x-brotli"}, b"[]").is_whole
    assert searchable_result(b"\0celery-compressed\0application/x-brotli\0...") is None
