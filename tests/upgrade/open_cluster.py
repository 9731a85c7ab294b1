"""Upgrades an unsecured cluster on a network while anonymous remote clients use it.

    python -m tests.upgrade.open_cluster FOLDER

It runs in the network namespace of `exposed_node.py`, with 0.5.0 in `FOLDER/earlier`.
"""

import shlex
import sys
from pathlib import Path

from tests.end_to_end.security.exposed_node import REMOTE, refusal_of
from tests.support.warm_start import Starter
from tests.upgrade.deployed import service
from tests.upgrade.earlier import MixedVersionCluster
from tests.upgrade.programs import Programs, assert_nothing_is_lost

PAUSE_S = 0.1


class OpenCluster(MixedVersionCluster):
    def arguments(self, node):
        return ["0.0.0.0" if word == "127.0.0.1" else word for word in super().arguments(node)]

    def switch(self, node, *, is_earlier):
        if node in self.running:
            assert self.terminate(node) == 0
        (self.earlier.add if is_earlier else self.earlier.discard)(node.id)
        self.restart(node)
        self.wait_ready()


def main(folder):
    settings = {"RAFTMQ_ADVERTISE_HOST": REMOTE, "RAFTMQ_HOLD_UPGRADES": "1"}
    with OpenCluster(folder / "cluster", folder / "earlier", **settings) as cluster:
        cluster.wait_ready()
        urls = dict.fromkeys(("old", "new"), cluster.url.replace("127.0.0.1", REMOTE))
        programs, first = Programs(cluster, folder / "programs", PAUSE_S, urls), cluster.nodes[0]
        # The upgrade replaces the systemd unit, and a rollback by hand leaves it in place.
        cluster.settings.update(each.split("=") for each in shlex.split(service()["Environment"]))
        del cluster.settings["RAFTMQ_ENV_FILE"]

        assert cluster.terminate(first) == 0
        cluster.earlier.discard(first.id)
        assert "RAFTMQ_ALLOW_ANONYMOUS=1" in refusal_of(cluster, first)
        cluster.switch(first, is_earlier=True)

        cluster.settings["RAFTMQ_ALLOW_ANONYMOUS"] = "1"
        for node in cluster.nodes:
            cluster.switch(node, is_earlier=False)
        cluster.switch(first, is_earlier=True)
        assert_nothing_is_lost(programs.end())


if __name__ == "__main__":
    Starter.warm = True
    main(Path(sys.argv[1]))
