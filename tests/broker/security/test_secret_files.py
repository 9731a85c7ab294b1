"""Tests that secret files are read in any encoding, reloaded, and never printed."""

import os
from dataclasses import fields
from pathlib import Path

import pytest

from broker.config import SECRETS, Config
from broker.errors import ConfigError
from broker.security.credentials import Secret, admin_password
from tests.broker.cli.runner import Run, check, run

__all__ = ["check", "run"]

OLD, NEW = "correct horse battery", "staple-staple-staple"


def test_every_secret_has_file_setting() -> None:
    assert SECRETS == ("cluster_secret", "admin_password")
    names = {field.name for field in fields(Config)}
    assert names.issuperset(f"{name}_file" for name in SECRETS)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
def test_secret_file_accepts_byte_order_mark_and_any_line_ending(
    encoding: str, end: str, tmp_path: Path
) -> None:
    path = tmp_path / "secret"
    path.write_bytes(f"{end}{NEW} {end}{end}{OLD}{end}{end}".encode(encoding))
    secret = Secret(Config(cluster_secret_file=str(path)), "cluster_secret")
    assert secret.lines == (NEW.encode(), OLD.encode())


def test_replaced_secret_file_is_reloaded(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    path = tmp_path / "secret"
    path.write_text(OLD)
    secret = Secret(Config(cluster_secret_file=str(path)), "cluster_secret")
    assert not secret.reload_if_changed()
    path.write_text(f"{NEW}\n{OLD}")
    assert secret.reload_if_changed()
    assert secret.lines == (NEW.encode(), OLD.encode())
    path.write_text("short")
    assert [secret.reload_if_changed() for _ in range(3)] == [False] * 3
    (line,) = caplog.messages
    assert f"--cluster-secret-file {path} contains a secret that is too short" in line
    assert secret.lines == (NEW.encode(), OLD.encode())
    path.write_text(NEW)
    assert secret.reload_if_changed()
    assert secret.lines == (NEW.encode(),)


@pytest.mark.parametrize(
    ("content", "told"),
    [
        (None, "cannot be read (No such file or directory)"),
        (b"\r\n \n", "is empty: it must contain a secret of at least 8 characters"),
        (b"geheim", "contains a secret that is too short: use at least 8 characters, for example"),
        (b"geheim-geheim\nsecond-line", "has 2 lines: keep only the current secret"),
        (b"geheim" * 999, "contains a secret of more than 1024 bytes: check that it is the right"),
        (b"geheim\0\1\2" * 9, "is not UTF-8 text"),
    ],
)
def test_unusable_secret_file_is_explained(
    content: bytes | None, told: str, tmp_path: Path, check: Run
) -> None:
    path = tmp_path / "password"
    if content is not None:
        path.write_bytes(content)
    done = check(RAFTMQ_ADMIN_PASSWORD_FILE=str(path))
    assert done.code == 2
    assert str(path) in done.err and told in done.err
    assert "geheim" not in done.out + done.err
    with pytest.raises(ConfigError):
        admin_password(Config(admin_password_file=str(path)))


def test_check_output_masks_secrets(tmp_path: Path, check: Run) -> None:
    file = tmp_path / "secret"
    file.write_text(OLD)
    done = check(RAFTMQ_CLUSTER_SECRET_FILE=str(file), RAFTMQ_ADMIN_PASSWORD="geheim-geheim")
    assert done.code == 0
    assert done.setting("cluster-secret-file")[0] == str(file)
    assert done.setting("admin-password") == ("***", "environment, RAFTMQ_ADMIN_PASSWORD")
    assert OLD not in done.out + done.err
    assert "geheim" not in done.out + done.err + repr(Config(admin_password="geheim-geheim"))


@pytest.mark.parametrize(
    ("words", "environment", "told"),
    [
        (("--admin-password", "geheim-geheim"), {}, "set RAFTMQ_ADMIN_PASSWORD, or --admin-passw"),
        ((), {"RAFTMQ_CLUSTER_SECRET": ""}, "RAFTMQ_CLUSTER_SECRET is empty: set a value"),
        (
            (),
            {"RAFTMQ_CLUSTER_SECRET": "geheim"},
            "RAFTMQ_CLUSTER_SECRET contains a secret that is too",
        ),
        (
            ("--admin-password-file", os.devnull),
            {"RAFTMQ_ADMIN_PASSWORD": "geheim-geheim"},
            "RAFTMQ_ADMIN_PASSWORD and --admin-password-file are both set: remove one of them",
        ),
        ((), {"RAFTMQ_REQUIRE_SECURITY": "geheim"}, "RAFTMQ_REQUIRE_SECURITY"),
    ],
)
def test_invalid_secret_setting_is_explained(
    words: tuple[str, ...], environment: dict[str, str], told: str, check: Run
) -> None:
    done = check(*words, **environment)
    assert done.code == 2
    assert told in done.err
    assert "geheim-geheim" not in done.out + done.err
