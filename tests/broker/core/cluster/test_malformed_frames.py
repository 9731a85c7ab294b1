"""Tests that malformed frames add only a few log lines per minute."""

from tests.broker.three_nodes import ThreeNodes

MINUTES = 2


def test_malformed_frames_are_counted_and_logging_is_throttled() -> None:
    three_nodes = ThreeNodes()
    engine, ticks = three_nodes.engines["n1"], MINUTES * 60_000 // three_nodes.configs["n1"].tick_ms
    before, sent = engine.counters.malformed_frames, 0
    three_nodes.logs.clear()
    for tick in range(0, ticks, 10):
        engine.tick(three_nodes.now_ms + 50 * tick)
        for _ in range(3):
            engine.peer_frame(b"\x01rubbish")
            engine.client_frame(b"client", b"rubbish")
            sent += 2
    assert engine.counters.malformed_frames - before == sent
    lines = [text for text in three_nodes.logs if "malformed" in text]
    assert 5 * MINUTES <= len(lines) <= 7 * (MINUTES + 1)
    assert "more malformed frames were dropped" in lines[5]
