"""Which nodes a client knows, and for how long."""

from __future__ import annotations

from broker.client.session.dialer import Dialer


def test_nodes_that_come_later_are_tried_when_the_first_one_is_lost() -> None:
    dialer = Dialer.of_url(["first:1"])
    dialer.served(dialer.next())
    dialer.learn(["first:1"])
    dialer.learn(["first:1", "second:1", "third:1"])
    dialer.lost("first:1")
    assert [dialer.next() for _ in range(3)] == ["second:1", "third:1", "first:1"]


def test_a_node_that_is_named_no_more_is_forgotten_when_it_has_failed() -> None:
    dialer = Dialer.of_url(["of-url:1"])
    dialer.learn(["second:1", "third:1"])
    dialer.learn(["third:1"])  # a node that has just started may not know the second yet
    assert dialer.nodes == ["of-url:1", "second:1", "third:1"]
    for node in dialer.nodes:
        dialer.failed(node, 0.5)
    dialer.learn(["third:1"])
    assert dialer.nodes == ["of-url:1", "third:1"]


def test_a_new_session_begins_with_the_nodes_that_the_last_one_knew() -> None:
    Dialer.of_url(["begin:1"]).learn(["begin:1", "grown:1"])
    assert Dialer.of_url(["begin:1"]).nodes == ["begin:1", "grown:1"]
    assert Dialer.of_url(["other:1"]).nodes == ["other:1"]


def test_the_clients_of_a_lost_node_spread_over_all_others() -> None:
    orders = []
    for chance in (0.0, 0.4, 0.999):
        dialer = Dialer(["a:1", "b:1", "c:1", "d:1"])
        dialer.lost("b:1", chance)
        orders.append("".join(dialer.next()[0] for _ in range(4)))
    assert orders == ["cdab", "dacb", "acdb"]


def test_each_round_without_success_allows_more_time_up_to_a_limit() -> None:
    dialer, allowed = Dialer(["a:1", "b:1"]), []
    for _ in range(8):
        allowed.append(dialer.patience)
        dialer.failed(dialer.next(), 0.5)
    assert allowed == [1, 1, 2, 2, 4, 4, 4, 4]
    dialer.served(dialer.next())
    assert dialer.patience == 1
