"""Tests for fairness keys on a three-node cluster: validation and rolling upgrades."""

import pytest

from broker import protocol as p
from broker.errors import Code
from broker.wire.key_limits import KeyLimits, Rate
from broker.wire.keys import KEY, KEY_LOGGED
from tests.broker.services.queues.clusters import ClusterClient
from tests.broker.services.queues.fairness.key_cluster import declare, publish


@pytest.fixture
def asked() -> ClusterClient:
    return ClusterClient()


def keys(asked: ClusterClient) -> dict[str, int]:
    return {each["key"]: each["ready"] for each in asked.ask(p.ListKeys, "q")["keys"]}


def limits(asked: ClusterClient, queue: str) -> set[KeyLimits | None]:
    return {each.limits for each in asked.settings(queue)}


def test_fairness_key_is_taken_from_header(asked: ClusterClient) -> None:
    declare(asked, "q")
    for key in ("a", 17, "17", None, "", "é" * 127):
        assert publish(asked, key) is None
    for payload in (b"\xa5x-key is no content", p.encode_content(p.Content({KEY: "b"}, {}, b""))):
        assert asked.ask(p.Publish, "", "q", True, 0, None, payload) is None
    assert keys(asked) == {"": 4, "17": 2, "a": 1, "é" * 127: 1}


def test_invalid_keys_and_limits_are_rejected(asked: ClusterClient) -> None:
    declare(asked, "q")
    refusals = {
        "reserved for the broker": publish(asked, None, {KEY_LOGGED: "a"}),
        "'rate' must be a rate": asked.policy("p", "q", {"rate": "fast"}),
        "'running' must be between": asked.policy("p", "q", {"running": 0}, "all"),
        "not a policy setting for exchanges": asked.policy("p", "q", {"running": 1}, "exchanges"),
        "weight": asked.ask(p.SetKey, "q", "a", 0),
        "rate must be a rate": asked.ask(p.SetKey, "q", "a", 1, 0, "fast"),
        "hold_ms": asked.ask(p.HoldKey, "q", "a", -1),
        "limit": asked.ask(p.ListKeys, "q", 0),
    }
    for words, (code, text) in refusals.items():
        assert code == Code.INVALID_ARGUMENT and words in text
    for words, (code, text) in {
        "is 256 bytes long": publish(asked, "é" * 128),
        "not a list": publish(asked, ["a"]),
        "'x-rate' must be a rate": declare(asked, "r", {"x-rate": "fast"}),
    }.items():
        assert code == Code.PRECONDITION_FAILED and words in text
    assert asked.ask(p.SetKey, "nowhere", "a")[0] == Code.NOT_FOUND
    assert keys(asked) == {}


def test_limits_from_arguments_and_policies_reach_shard(asked: ClusterClient) -> None:
    declare(asked, "q", {"x-running": 5})
    assert limits(asked, "q") == {KeyLimits(running=5)}
    assert asked.policy("p", "^q$", {"running": 2, "rate-per-key": "60/m"}) is None
    assert limits(asked, "q") == {KeyLimits(running=2, rate_per_key=Rate(60, 60_000))}
    asked.ask(p.DeletePolicy, "p")
    assert limits(asked, "q") == {KeyLimits(running=5)}


def test_queue_from_earlier_release_can_be_redeclared(asked: ClusterClient) -> None:
    """Earlier releases stored any arguments. The valid ones take effect after the upgrade."""
    wrong, right = {"x-rate": "whatever"}, {"x-running": 5}
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(
            "broker.services.queues.fairness.routes.KeyPlanner.has_limits", lambda *_: False
        )
        declare(asked, "wrong", wrong)
        declare(asked, "right", right)
    assert limits(asked, "right") == {None}
    assert declare(asked, "wrong", wrong)[0] == "wrong"
    assert declare(asked, "right", right)[0] == "right"
    asked.three_nodes.run(30)
    assert (limits(asked, "wrong"), limits(asked, "right")) == ({None}, {KeyLimits(running=5)})
