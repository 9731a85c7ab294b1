"""Checks of the warning about regular backups."""

import json

from click.testing import CliRunner

from broker.cli import cli
from tests.end_to_end.http_calls import done
from tests.support.cluster import eventually

CHECK = "RaftMQBackupMissed"


def run(cluster, *words, input=None):
    return CliRunner().invoke(cli, [*words, "--url", cluster.url], input=input).stdout


def expect_warning(cluster, text):
    """Wait until all interfaces report a warning with this text or, for "", no warning."""
    node = cluster.running[0]

    def agrees(answer):
        found = "".join(each["text"] for each in answer["findings"] if each["check"] == CHECK)
        return text in found if text else not found

    eventually(lambda: agrees(done(node, "GET", "/overview")), 20, f"the warning {text!r}")
    eventually(lambda: node.metric("raftmq_backup_missed") == bool(text), 20, "the metric")
    eventually(lambda: agrees(json.loads(run(cluster, "doctor", "--json"))), 20, "doctor")
    assert ("regular backup" in run(cluster, "status")) == bool(text)
