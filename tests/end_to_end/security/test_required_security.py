"""Tests of the security of real nodes that other addresses can reach."""

import subprocess
import sys

import pytest

from tests.end_to_end.security.exposed_node import NETWORK
from tests.end_to_end.security.from_afar import ALONE
from tests.support.certificates import require_openssl
from tests.support.cluster import ROOT, python_environment
from tests.upgrade.earlier import NoHistory, check_out

pytestmark = pytest.mark.slow
SINGLE_NODE = "tests.end_to_end.security.exposed_node"


def run_scenario(module, *arguments):
    require_openssl()
    if subprocess.run([*ALONE, "ip", "link"], capture_output=True, check=False).returncode:
        pytest.skip("this machine allows no network namespaces")
    program = (sys.executable, "-m", module, *arguments)
    words = [*ALONE, "sh", "-c", NETWORK, "sh", *program]
    return subprocess.run(words, timeout=240, cwd=ROOT, env=python_environment()).returncode


def test_node_that_first_ran_on_loopback_requires_remote_logins(tmp_path):
    assert run_scenario(SINGLE_NODE, "exposed_later", tmp_path) == 0


def check_out_earlier(folder):
    try:
        check_out(folder / "earlier")
    except NoHistory as error:
        pytest.skip(str(error))


def test_upgraded_node_refuses_to_start_only_if_it_was_open(tmp_path):
    check_out_earlier(tmp_path)
    assert run_scenario(SINGLE_NODE, "guarded_before_upgrade", tmp_path) == 0


@pytest.mark.timeout(300)
def test_open_cluster_is_upgraded_and_rolled_back_under_load(tmp_path):
    check_out_earlier(tmp_path)
    assert run_scenario("tests.upgrade.open_cluster", tmp_path) == 0
