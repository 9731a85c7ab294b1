"""Tests the limits of the hashes that a worker adds for truncated arguments."""

import pytest

from broker.text.hashed_text import HashedSearch, decode_hashed_text
from broker.text.secret_arguments import DEFAULT_SECRET_NAMES
from broker.wire.task_ends import END_BYTES_MAX
from kombu_transport.publishing.argument_policy import ArgumentPolicy
from kombu_transport.worker.recording.argument_hashes import hash_values

ADDRESS = "ann@example.org"


def cycle():
    items = []
    items.append(items)
    return items


@pytest.mark.parametrize(
    ("value", "is_partial"),
    [
        ("x" * 32_000, False),
        ("x" * 33_000, True),
        (["x" * 1000] * 9_900, False),
        ([0] * 10_000, True),
        ("你" * 12_000, False),
        ("你" * 30_000, True),
        ({b"\xff": "\udcff", None: 1.5}, False),
        (cycle(), True),
    ],
    ids=range(8),
)
def test_short_argument_is_hashed_beside_any_other(value, is_partial):
    data = hash_values(ArgumentPolicy(DEFAULT_SECRET_NAMES, None), (value,), {"to": ADDRESS})
    text = decode_hashed_text(data)
    assert text.is_partial == is_partial and len(data) < END_BYTES_MAX
    assert ADDRESS in HashedSearch([ADDRESS]).reveal(text)
