"""Tests of --require-security on a real node that other addresses can reach."""

import subprocess
import sys

import pytest

from tests.end_to_end.exposed_node import NETWORK
from tests.end_to_end.from_afar import ALONE
from tests.support.certificates import require_openssl
from tests.support.cluster import ROOT, python_environment
from tests.upgrade.earlier import NoHistory, check_out

pytestmark = pytest.mark.slow


def run_scenario(name, folder):
    require_openssl()
    if subprocess.run([*ALONE, "ip", "link"], capture_output=True, check=False).returncode:
        pytest.skip("this machine allows no network namespaces")
    program = (sys.executable, "-m", "tests.end_to_end.exposed_node", name, folder)
    words = [*ALONE, "sh", "-c", NETWORK, "sh", *program]
    return subprocess.run(words, timeout=240, cwd=ROOT, env=python_environment()).returncode


def test_node_that_first_ran_on_loopback_requires_remote_logins(tmp_path):
    assert run_scenario("exposed_later", tmp_path) == 0


@pytest.mark.parametrize(
    "scenario", ["exposed_before_upgrade", "opened_just_before_upgrade", "exposed_with_upgrade"]
)
def test_upgraded_node_stays_open_only_if_it_was_open(scenario, tmp_path):
    try:
        check_out(tmp_path / "earlier", "5bc3e2f3")
    except NoHistory as error:
        pytest.skip(str(error))
    assert run_scenario(scenario, tmp_path) == 0
