"""Sends a task and an HTTP request without TLS to a secured node, as a remote client.

    python -m tests.end_to_end.security.from_afar FOLDER

It runs in its own network namespace, where the loopback interface has a second address, so that
connections appear to come from another machine. It prints the client's traceback, the HTTP response
and the node's log.
"""

import sys
import traceback
from pathlib import Path

from celery import Celery

from tests.support.certificates import PASSWORD, Authority, secured_by
from tests.support.cluster import Cluster

ALONE = ("unshare", "--user", "--map-root-user", "--net")
NETWORK = """
ip link set lo up && ip address add 192.0.2.1/32 dev lo &&
ip route replace local 127.0.0.0/8 dev lo src 192.0.2.1 table local &&
ip route replace local 127.0.0.1 dev lo src 192.0.2.1 table local &&
exec "$@"
"""


def main(folder: Path) -> None:
    trust = Authority(folder / "ca").issue("node", "127.0.0.1")
    with Cluster(folder / "cluster", nodes=1, settings=secured_by(trust)) as cluster:
        cluster.wait_ready()
        url = cluster.url.replace("//", f"//admin:{PASSWORD}@", 1)
        try:
            Celery("tests", broker=url).send_task("tests.support.celery_app.add", (1, 2))
        except Exception:  # noqa: BLE001 - the test reads it
            traceback.print_exc()
        print(cluster.nodes[0].http("/status"))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
