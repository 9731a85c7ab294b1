"""Tests for `raftmq security on`."""

import pytest
from click.testing import CliRunner

from broker.cli import cli
from broker.client import Client
from broker.errors import AccessRefused
from tests.support.cluster import Cluster


@pytest.mark.slow
def test_command_succeeds_although_it_disconnects_itself(tmp_path):
    def run(line):
        return CliRunner().invoke(cli, [*line.split(), "--url", cluster.url])

    with Cluster(tmp_path, nodes=1) as cluster:
        cluster.wait_ready()
        assert run("security on --force").exit_code == 1  # there is no admin yet
        assert run("user add adm --role admin").exit_code == 0
        result = run("security on --force")
        assert (result.exit_code, result.stderr) == (0, "")
        assert result.stdout.startswith("security is on")
        with pytest.raises(AccessRefused):
            Client(cluster.url).open()
        assert run("security on --force").exit_code == 1
