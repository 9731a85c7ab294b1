"""Tests for detecting Python builds that were compiled without optimizations."""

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
        ("'--enable-shared' '--prefix=/usr' 'CFLAGS=-g -O2'", False),  # Debian's build
        ("'--prefix=/opt/conda''--enable-optimizations''MACHDEP=linux'", False),  # conda-forge's
        ("'--prefix=/usr/local''--enable-shared'", True),
        ("", True),
        (None, False),  # on Windows
    ],
)
def test_unoptimized_python_build_is_detected(arguments: str | None, slow: bool) -> None:
    assert is_slow(arguments) == slow
