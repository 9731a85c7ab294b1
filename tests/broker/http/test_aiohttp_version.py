"""Tests for the warning about vulnerable aiohttp versions, which a plain install allows."""

import configparser
from pathlib import Path

import aiohttp
import pytest
from click.testing import CliRunner

from broker.cli import cli
from broker.config import Config
from broker.http.aiohttp_version import FIXED_IN, aiohttp_warning
from broker.server.process import _environment_warnings
from tests.support.cluster import ROOT


@pytest.mark.parametrize(
    ("version", "warns"),
    [("3.9.0", True), ("3.14.2", True), ("3.14.3", False), ("3.14.10", False), ("4.0.0a1", False)],
)
def test_only_vulnerable_versions_cause_warning(version: str, warns: bool) -> None:
    assert (aiohttp_warning(version) is not None) == warns


def test_node_warns_about_vulnerable_aiohttp_at_startup_and_in_check_mode(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(aiohttp, "__version__", "3.9.5")
    expected = "aiohttp 3.9.5 has known vulnerabilities"
    assert expected in " ".join(_environment_warnings(Config(data_dir=str(tmp_path))))
    assert expected in CliRunner().invoke(cli, ["node", "--check", f"--data-dir={tmp_path}"]).output


def test_server_extra_requires_the_fixed_version() -> None:
    setup = configparser.ConfigParser()
    setup.read(ROOT / "setup.cfg")
    assert f"aiohttp>={FIXED_IN}," in setup["options.extras_require"]["server"]
