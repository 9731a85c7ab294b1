"""Tests that passwords tolerate the whitespace and encodings of files and variables."""

from pathlib import Path

import pytest

from broker.config import Config
from broker.security.credentials import (
    admin_password,
    hash_password,
    strip_trailing_blanks,
    user_from_environment,
    verify_password,
)

TYPED = "Zürich 1291"


@pytest.mark.slow
@pytest.mark.parametrize("end", ["", "\n", "\r\n", " ", "\t \n"])
@pytest.mark.parametrize("encoding", ["utf-8", "cp1252"])
def test_trailing_whitespace_and_encoding_do_not_break_login(end: str, encoding: str) -> None:
    kept = hash_password(TYPED.encode())
    assert verify_password((TYPED + end).encode(encoding), kept)
    assert not verify_password((TYPED[:-1] + end).encode(encoding), kept)
    assert not verify_password((f" {TYPED}" + end).encode(encoding), kept)


@pytest.mark.parametrize("password", [b"ends with a blank ", b"\xff\x81", b"\n", b" "])
def test_password_with_trailing_whitespace_still_matches(password: bytes) -> None:
    kept = hash_password(password)
    assert verify_password(password, kept)
    assert not verify_password(b"another one ", kept)


def test_newline_is_stripped_from_user_name(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAFTMQ_USER", "shop\r\n")
    assert user_from_environment() == "shop"


def test_trailing_whitespace_is_stripped_from_new_password(tmp_path: Path) -> None:
    file = tmp_path / "admin"
    file.write_text("my-long-pass-1234 \t\r\n")
    assert admin_password(Config(admin_password_file=str(file))) == b"my-long-pass-1234"
    assert strip_trailing_blanks("a b  ") == "a b"
