"""Tests that the checks of the machine name the real cause."""

import sys

import pytest

from broker.errors import ConfigError
from broker.installation import layout, systemd

UV_PYTHON = "/root/.local/share/uv/python/cpython-3.12"


@pytest.fixture(autouse=True)
def usual_environment(monkeypatch):
    monkeypatch.setattr(systemd, "__file__", "/opt/raftmq/lib/systemd.py")
    monkeypatch.setattr(sys, "executable", "/opt/raftmq/bin/python")
    monkeypatch.setattr(sys, "base_prefix", "/usr")


def test_lack_of_root_gives_command_that_sudo_finds(monkeypatch):
    monkeypatch.setattr(systemd, "is_root", lambda: False)
    monkeypatch.setattr(sys, "argv", ["/usr/local/bin/raftmq", "install"])
    with pytest.raises(ConfigError, match="`sudo /usr/local/bin/raftmq "):
        systemd.check_system()


@pytest.mark.parametrize("name", ["executable", "base_prefix"])
def test_hidden_python_is_not_blamed_on_the_package(monkeypatch, name):
    monkeypatch.setattr(sys, name, UV_PYTHON)
    with pytest.raises(ConfigError, match=f"Python at {UV_PYTHON}.*/root: .*/opt/python"):
        systemd.check_program(layout.PROGRAM)


def test_hidden_package_is_reported_before_its_python(monkeypatch):
    monkeypatch.setattr(sys, "base_prefix", UV_PYTHON)
    with pytest.raises(ConfigError, match="hides /home: install RaftMQ in /opt/raftmq"):
        systemd.check_program("/home/ada/venv/bin/raftmq")


def test_private_python_is_not_blamed_on_the_package(monkeypatch, tmp_path):
    monkeypatch.setattr(systemd, "HIDDEN", ())
    with pytest.raises(ConfigError, match="only root can run"):
        systemd.check_program(str(tmp_path / "raftmq"))
    tmp_path.chmod(0o700)
    monkeypatch.setattr(sys, "base_prefix", str(tmp_path))
    with pytest.raises(ConfigError, match=r"Python at .* because of the permissions of"):
        systemd.check_program(str(tmp_path / "raftmq"))
