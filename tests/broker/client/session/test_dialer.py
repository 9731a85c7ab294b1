"""Tests for how `Dialer` learns, orders and forgets node addresses."""

from broker.client.session.dialer import Dialer


def test_discovered_nodes_are_tried_after_first_is_lost() -> None:
    dialer = Dialer.from_url(["first:1"])
    dialer.record_success(dialer.next())
    dialer.update_nodes(["first:1"])
    dialer.update_nodes(["first:1", "second:1", "third:1"])
    dialer.lost("first:1")
    assert [dialer.next() for _ in range(3)] == ["second:1", "third:1", "first:1"]


def test_unadvertised_node_is_forgotten_only_after_failing() -> None:
    dialer = Dialer.from_url(["of-url:1"])
    dialer.update_nodes(["second:1", "third:1"])
    dialer.update_nodes(["third:1"])  # a node that just started may not list the second yet
    assert dialer.nodes == ["of-url:1", "second:1", "third:1"]
    for node in dialer.nodes:
        dialer.failed(node, 0.5)
    dialer.update_nodes(["third:1"])
    assert dialer.nodes == ["of-url:1", "third:1"]


def test_new_session_starts_with_previously_discovered_nodes() -> None:
    Dialer.from_url(["begin:1"]).update_nodes(["begin:1", "grown:1"])
    assert Dialer.from_url(["begin:1"]).nodes == ["begin:1", "grown:1"]
    assert Dialer.from_url(["other:1"]).nodes == ["other:1"]


def test_clients_of_lost_node_spread_over_remaining_nodes() -> None:
    orders = []
    for chance in (0.0, 0.4, 0.999):
        dialer = Dialer(["a:1", "b:1", "c:1", "d:1"])
        dialer.lost("b:1", chance)
        orders.append("".join(dialer.next()[0] for _ in range(4)))
    assert orders == ["cdab", "dacb", "acdb"]


def test_timeout_grows_after_each_failed_round_up_to_limit() -> None:
    dialer, allowed = Dialer(["a:1", "b:1"]), []
    for _ in range(8):
        allowed.append(dialer.timeout_factor)
        dialer.failed(dialer.next(), 0.5)
    assert allowed == [1, 1, 2, 2, 4, 4, 4, 4]
    dialer.record_success(dialer.next())
    assert dialer.timeout_factor == 1


def test_rejected_login_slows_down_only_the_next_round() -> None:
    dialer = Dialer(["a:1", "b:1"])
    delays = [dialer.failed(dialer.next(), 0.0, is_rejected=not number) for number in range(4)]
    assert delays == [0, 2500, 0, 50]
