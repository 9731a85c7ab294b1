"""Tests that leadership leaves a node with a slow disk and returns without flapping."""

import pytest

from broker import protocol as p
from broker.core.cluster.disk_speed import RECOVERY_MS
from broker.health import run_health_checks
from tests.broker.core.cluster.membership import choose, spread
from tests.broker.core.cluster.slow_disks import TICKS_PER_S, cluster, elections, write
from tests.broker.three_nodes import hello

pytestmark = pytest.mark.slow


def test_node_sheds_leadership_and_clients_while_its_disk_is_slow() -> None:
    three_nodes = cluster()
    three_nodes.send(hello())
    write(three_nodes, 3, n1=300)
    assert spread(three_nodes) == [0, 3, 3]
    beat = [each for each in three_nodes.told if isinstance(each, p.Beat)][-1]
    assert beat.nearer and beat.draining
    (finding,) = run_health_checks(three_nodes.engines["n1"].status())
    assert finding.text.startswith("Disk writes on node n1 take 300 ms, so other nodes")
    before = elections(three_nodes)
    write(three_nodes, 20)
    write(three_nodes, RECOVERY_MS / 1000 - 1, n1=1)
    assert elections(three_nodes) == before
    write(three_nodes, 5)
    assert (
        spread(three_nodes) == [2, 2, 2]
        and run_health_checks(three_nodes.engines["n1"].status()) == []
    )


def test_recovery_delay_doubles_when_disk_is_slow_again() -> None:
    three_nodes = cluster()
    write(three_nodes, 3, n1=300)
    write(three_nodes, 35, n1=1)
    write(three_nodes, 3, n1=300)
    write(three_nodes, 55, n1=1)
    assert spread(three_nodes)[0] == 0
    write(three_nodes, 10)
    assert spread(three_nodes) == [2, 2, 2]


def test_leaders_stay_if_disk_stalls_briefly_or_is_not_much_slower_than_others() -> None:
    three_nodes = cluster()
    before = elections(three_nodes)
    three_nodes.engines["n1"].record_write(900_000)
    three_nodes.engines["n1"].record_write(900_000)
    write(three_nodes, 5)
    write(three_nodes, 1, n1=300)
    write(three_nodes, 5, n1=40)
    write(three_nodes, 5, n1=300, n2=100, n3=200)
    assert elections(three_nodes) == before


def test_two_slow_nodes_do_not_hand_shards_to_each_other() -> None:
    three_nodes = cluster()
    write(three_nodes, 5, n1=300, n2=200)
    assert spread(three_nodes) == [0, 0, 6]
    before = elections(three_nodes)
    write(three_nodes, 20)
    assert elections(three_nodes) == before


def test_slow_node_leads_if_other_nodes_are_drained() -> None:
    three_nodes = cluster()
    write(three_nodes, 3, n1=300)
    choose(three_nodes, "drain", "n2")
    choose(three_nodes, "drain", "n3")
    three_nodes.run_until(lambda: spread(three_nodes) == [6, 0, 0], ticks=60 * TICKS_PER_S)
