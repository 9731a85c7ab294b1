from broker import protocol as p
from broker.client.session.sender import Sender


def test_large_operation_is_resent_later_without_delaying_others():
    sender = Sender()
    for now_ms, payload in ((0, bytes(16 << 20)), (100, b"small")):
        sender.send(lambda seq, data=payload: p.Publish(seq, "", "q", False, 0, None, data))
        sender.take(now_ms)
    repeats = [(at, op.seq) for at in range(100, 6100, 100) for op in sender.take(at)]
    assert repeats == [(2100, 2), (4100, 2), (6000, 1)]


def test_overdue_frames_are_resent_in_order():
    sender = Sender()
    for now_ms in range(3):
        sender.send(lambda seq: p.PutResult(seq, "key", b""))
        sender.take(now_ms)
    assert [op.seq for op in sender.take(3000)] == [1, 2, 3]
