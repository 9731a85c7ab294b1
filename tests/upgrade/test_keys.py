"""Tests that fairness keys and limits take effect only after the last node is upgraded."""

from __future__ import annotations

from pathlib import Path

import pytest

from broker.client import Client, Content
from broker.errors import PreconditionFailed
from tests.support.cluster import READY_S, eventually
from tests.upgrade.earlier import THIRD, MixedVersionCluster, NoHistory, check_out
from tests.upgrade.rolling import replace


def publish(client: Client, keys: str) -> None:
    for key in keys:
        client.publish(Content({}, {"x-key": key}, key.encode()), routing_key="q")


def take_all(client: Client) -> str:
    channel, taken = client.channel(), ""
    while (delivery := channel.get("q")) is not None:
        taken += delivery.content.body.decode()
    channel.close()
    return taken


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_fair_scheduling_starts_only_after_last_node_is_upgraded(tmp_path: Path) -> None:
    try:
        code = check_out(tmp_path / "earlier", THIRD)
    except NoHistory as why:
        pytest.skip(str(why))
    limits = {"x-running": 3}
    with MixedVersionCluster(tmp_path / "cluster", code, shards=2) as cluster:
        cluster.wait_ready()
        for id in ("n1", "n2"):
            replace(cluster, id, kill=False)
        with Client(cluster.url_of("n3")) as at_old, Client(cluster.url_of("n1")) as at_new:
            at_old.declare_queue("q", arguments=limits)
            with pytest.raises(PreconditionFailed, match="upgrade it first"):
                at_old.queue_keys("q")
            with pytest.raises(PreconditionFailed, match="upgrade it first"):
                at_new.set_policy("limits", "q", {"rate": "1/s"})
            publish(at_new, "aab")
            publish(at_old, "aab")
            assert take_all(at_new) == "aabaab"
            at_new.purge_queue("q")
        replace(cluster, "n3", kill=True)
        with Client(cluster.url) as client:

            def is_limited() -> bool:
                client.declare_queue("q", arguments=limits)
                return bool(client.queue_keys("q").limits)

            eventually(is_limited, READY_S, "the limit")
            publish(client, "aaab")
            assert take_all(client) == "aba"
