"""Passwords are right in the forms in which files, secrets and variables hand them on."""

from __future__ import annotations

from pathlib import Path

import pytest

from broker.config import Config
from broker.security.credentials import (
    admin_password,
    hashed,
    matches,
    own_user,
    without_blanks_behind,
)

TYPED = "Zürich 1291"


@pytest.mark.parametrize("end", ["", "\n", "\r\n", " ", "\t \n"])
@pytest.mark.parametrize("encoding", ["utf-8", "cp1252"])
def test_what_nobody_sees_makes_no_password_wrong(end: str, encoding: str) -> None:
    kept = hashed(TYPED.encode())
    assert matches((TYPED + end).encode(encoding), kept)
    assert not matches((TYPED[:-1] + end).encode(encoding), kept)
    assert not matches((f" {TYPED}" + end).encode(encoding), kept)


@pytest.mark.parametrize("password", [b"ends with a blank ", b"\xff\x81", b"\n", b" "])
def test_a_password_may_end_with_a_blank(password: bytes) -> None:
    kept = hashed(password)
    assert matches(password, kept)
    assert not matches(b"another one ", kept)


def test_a_user_has_no_line_end(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAFTMQ_USER", "shop\r\n")
    assert own_user() == "shop"


def test_a_password_is_set_without_the_blanks_that_nobody_sees(tmp_path: Path) -> None:
    file = tmp_path / "admin"
    file.write_text("my-long-pass-1234 \t\r\n")
    assert admin_password(Config(admin_password_file=str(file))) == b"my-long-pass-1234"
    assert without_blanks_behind("a b  ") == "a b"
