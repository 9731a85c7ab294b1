"""Tests that responses relayed in an earlier epoch of a session are dropped."""

from collections.abc import Callable

from msgspec.structs import replace

from broker import protocol as p
from broker.wire.peers import Relay, decode_peer_frame, encode_peer_frame
from tests.broker.three_nodes import ThreeNodes, hello


def with_relay(three_nodes: ThreeNodes, relay: Relay) -> Callable[[str, str, bytes], bytes]:
    """Return a frame hook that adds `relay` to the next frame from n2 to n1."""
    waiting = [relay]

    def change(source: str, target: str, data: bytes) -> bytes:
        frame = decode_peer_frame(data)
        if (source, target) != ("n2", "n1") or not waiting or not frame.number:
            return data
        return encode_peer_frame(replace(frame, records=[*frame.records, waiting.pop()]))

    return change


def is_relay_delivered(three_nodes: ThreeNodes, session: int, consumer: int, epoch: int) -> bool:
    """Relay a consumer cancellation in `epoch`; return whether the client receives it."""
    three_nodes.told = []
    answer = p.encode_answer(p.Cancelled(consumer))
    three_nodes.on_frame = with_relay(three_nodes, Relay(session, [answer], epoch))
    three_nodes.run(20)
    return p.Cancelled(consumer) in three_nodes.told


def test_relay_from_before_session_resume_is_dropped() -> None:
    three_nodes = ThreeNodes()
    three_nodes.send(hello())
    three_nodes.run_until(lambda: any(isinstance(answer, p.Welcome) for answer in three_nodes.told))
    welcome = next(answer for answer in three_nodes.told if isinstance(answer, p.Welcome))
    assert is_relay_delivered(three_nodes, welcome.session, 1, welcome.epoch)

    three_nodes.send(replace(hello(), session=welcome.session))
    three_nodes.run_until(lambda: any(isinstance(answer, p.Welcome) for answer in three_nodes.told))
    again = next(answer for answer in three_nodes.told if isinstance(answer, p.Welcome))
    assert again.epoch > welcome.epoch
    assert not is_relay_delivered(three_nodes, welcome.session, 2, welcome.epoch)
    assert is_relay_delivered(three_nodes, welcome.session, 3, again.epoch)
    assert is_relay_delivered(three_nodes, welcome.session, 4, 0)  # from a node that sends no epoch
