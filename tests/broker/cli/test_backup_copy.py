"""Tests of a backup's copy command, from its settings file to the shell."""

import os
import select

import pytest
from click import ClickException

from broker.cli.commands import backup_copy
from broker.cli.commands.backup_copy import copy_backup
from broker.cli.settings.env_file import COPY_COMMAND, read_env_file


@pytest.fixture
def file(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "file").write_text("data")
    return tmp_path / "file"


@pytest.mark.parametrize(
    "written",
    [
        'cp "$BACKUP_FILE" copy',
        'cp "${BACKUP_FILE}" "${TARGET}"  # nightly',
        "'cp \"${BACKUP_FILE}\" copy'",
        '"cp $BACKUP_FILE $TARGET"',
        r'"cp \"$BACKUP_FILE\" copy"',
        "A='b#c' cp ${BACKUP_FILE##*/} 'copy'",
        "'true\n  cp $BACKUP_FILE \\\n  copy'",
    ],
)
def test_command_survives_the_settings_file(file, written):
    settings = file.with_name("backup.env")
    settings.write_text(f"{COPY_COMMAND}={written}\nTARGET=copy\n")
    found = read_env_file(settings, {})
    copy_backup(file, found.values[COPY_COMMAND], found.others, 60)
    assert file.with_name("copy").read_text() == "data" and not found.misread


@pytest.mark.parametrize(
    ("command", "error"),
    [
        ("cat /proc/$$/cmdline; env; false hunter2; true", "exited with 1"),
        ("nosuchgpg hunter2 <$BACKUP_FILE | cat >copy", "exited with 127"),
        ("true hunter2 )", "not valid shell syntax"),
    ],
)
def test_failing_command_is_not_revealed(file, capfd, command, error):
    with pytest.raises(ClickException, match=error) as raised:
        copy_backup(file, command, {}, 60)
    output = [line for line in "".join(capfd.readouterr()).splitlines() if "PYTEST" not in line]
    assert "hunter2" not in f"{raised.value}{output}"


def test_variables_from_the_file_override_the_environment(file):
    copy_backup(file, 'echo "$HOME $PATH" >seen', {"HOME": "/a", "PATH": "/b"}, 60)
    assert file.with_name("seen").read_text() == "/a /b\n"


def test_only_pipes_need_a_shell_with_pipefail(file, monkeypatch):
    monkeypatch.setattr("broker.cli.commands.backup_copy._shell_with_pipefail", lambda: None)
    copy_backup(file, "false || true", {}, 60)
    with pytest.raises(ClickException, match="install bash"):
        copy_backup(file, "false | true", {}, 60)


@pytest.mark.slow
def test_timeout_kills_the_commands_children(file):
    os.mkfifo("pipe")
    with open(os.open("pipe", os.O_RDONLY | os.O_NONBLOCK)) as pipe:
        with pytest.raises(ClickException, match="stopped after 2 s"):
            copy_backup(file, "sleep 60 >pipe & wait", {}, 2)
        assert select.select([pipe], [], [], 20)[0], "a writer is still running"


@pytest.mark.parametrize(
    ("command", "no_new_privileges", "is_blamed"),
    [
        ("uploader hunter2", 1, True),
        ("cat file|./snaps/uploader hunter2", 1, True),
        ("uploader hunter2", 0, False),
        ("false hunter2", 1, False),
    ],
)
def test_failure_names_snap_in_sandbox(file, monkeypatch, command, no_new_privileges, is_blamed):
    launcher, snaps, status = map(file.with_name, ("snap", "snaps", "status"))
    launcher.write_text("#!/bin/sh\nexit 1\n")
    launcher.chmod(0o755)
    snaps.mkdir()
    (snaps / "uploader").symlink_to(launcher)
    status.write_text(f"Name:\traftmq\nNoNewPrivs:\t{no_new_privileges}\n")
    monkeypatch.setattr(backup_copy, "_SNAPS", (str(snaps),))
    monkeypatch.setattr(backup_copy, "_STATUS", status)
    with pytest.raises(ClickException, match="exited with") as raised:
        copy_backup(file, command, {}, 60)
    assert ("snaps/uploader is a snap" in str(raised.value)) is is_blamed
    assert "hunter2" not in str(raised.value)
