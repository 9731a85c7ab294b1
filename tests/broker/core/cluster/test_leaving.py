"""Tests for leadership handover by a node cut off only from the leader of shard 0."""

import pytest

from broker.wire.peers import AnyRecord, Detour
from tests.broker.core.cluster.membership import SHARDS, led_by
from tests.broker.three_nodes import NODES, ThreeNodes, drop_records

pytestmark = pytest.mark.slow


def is_detour(record: AnyRecord) -> bool:
    """Return whether `record` is relayed; dropping such records disables relaying."""
    return isinstance(record, Detour)


def test_node_gives_up_leadership_while_cut_off_from_metadata_leader() -> None:
    three_nodes = ThreeNodes(shards=SHARDS)
    three_nodes.run(600)  # until every shard has its preferred leader
    head = next(name for name in NODES if 0 in led_by(three_nodes, name))
    isolated = next(name for name in NODES if name != head and led_by(three_nodes, name))
    between = next(name for name in NODES if name not in (head, isolated))
    before = led_by(three_nodes, isolated)

    three_nodes.on_frame = lambda source, target, frame: (
        b"" if {source, target} == {head, isolated} else drop_records(frame, is_detour)
    )
    three_nodes.run(200)
    assert not led_by(three_nodes, isolated)
    assert before <= led_by(three_nodes, between)
    three_nodes.run(400)
    assert not led_by(three_nodes, isolated), "leadership must not return yet"

    three_nodes.on_frame = lambda source, target, frame: frame
    three_nodes.run(600)
    assert led_by(three_nodes, isolated) == before
