"""Which builds of Python are called slow."""

from __future__ import annotations

import pytest

from broker.cli.node.python_build import is_slow


@pytest.mark.parametrize(
    ("arguments", "slow"),
    [
        (
            "'--prefix=/home/ann/.pyenv/versions/3.11.7' '--enable-shared' 'LDFLAGS=-L/a -Wl,b'",
            True,
        ),
        ("'--prefix=/opt/python' '--enable-optimizations' '--with-lto'", False),
        ("'--enable-shared' '--prefix=/usr' 'CFLAGS=-g -O2'", False),  # of Debian
        ("", True),
        (None, False),  # on Windows
    ],
)
def test_builds_without_optimization_are_named(arguments: str | None, slow: bool) -> None:
    assert is_slow(arguments) == slow
