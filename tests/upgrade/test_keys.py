"""Tests that fairness keys and limits apply to a queue that predates them."""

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
def test_fair_scheduling_applies_to_queue_of_older_release(tmp_path: Path) -> None:
    try:
        code = check_out(tmp_path / "earlier", THIRD)
    except NoHistory as why:
        pytest.skip(str(why))
    limits = {"x-running": 3}
    with MixedVersionCluster(tmp_path / "cluster", code, nodes=1, shards=2) as cluster:
        cluster.wait_ready()
        with Client(cluster.url) as client:
            client.declare_queue("q", arguments=limits)
            with pytest.raises(PreconditionFailed, match="upgrade it first"):
                client.queue_keys("q")
        replace(cluster, "n1", kill=True)
        with Client(cluster.url) as client:

            def is_limited() -> bool:
                client.declare_queue("q", arguments=limits)
                return bool(client.queue_keys("q").limits)

            eventually(is_limited, READY_S, "the limit")
            publish(client, "aaab")
            assert take_all(client) == "aba"
