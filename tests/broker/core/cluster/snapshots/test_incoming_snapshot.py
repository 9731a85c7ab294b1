"""Tests for `IncomingSnapshot`: the parts it requests, accepts and resumes from."""

import pytest

from broker.core.cluster.snapshots.incoming_snapshot import (
    IncomingSnapshot,
    empty_progress_chunk,
    saved_progress,
)
from broker.core.cluster.snapshots.receiver import TokenBucket
from broker.wire.commands import command_id, last_id
from broker.wire.peers import Bodies, PullBodies, PullState, State
from raftlog.memory_store import MemoryStore
from raftlog.messages import Membership, Snapshot, SnapshotRequest
from raftlog.write import GroupWrite, Mark

US = Membership(voters=(1, 2))
GROUP, ONE = 3, command_id(1, 0)


def request(index: int, *, term: int = 1, sender: int = 1) -> SnapshotRequest:
    return SnapshotRequest(sender, 2, term, Snapshot(index, 1, US))


def begin(store: MemoryStore, index: int, giver: str = "n1") -> IncomingSnapshot:
    return IncomingSnapshot.begin(GROUP, giver, request(index), store.storages[GROUP], 0)


def take(transfer: IncomingSnapshot, part: Bodies | State) -> bool:
    """Deliver `part` as the response to the next pull; return whether it was accepted."""
    transfer.asked_ms = 0
    return transfer.accept_part(part, 1)


def bodies(transfer: IncomingSnapshot, to: int, *ids: int) -> Bodies:
    return Bodies(GROUP, 1, transfer.index, transfer.to, to, [(id, b"%d" % id) for id in ids])


def chunk(index: int, number: int, chunks: int = 2, data: bytes = b"state") -> State:
    return State(GROUP, 1, index, 1, US, chunks, number, data)


def write(store: MemoryStore, transfer: IncomingSnapshot) -> None:
    store.write([transfer.write()])


@pytest.fixture
def store() -> MemoryStore:
    return MemoryStore({GROUP: (1, 2)})


def test_transfer_pulls_all_bodies_then_all_chunks(store: MemoryStore) -> None:
    transfer = begin(store, 5)
    assert transfer.pull() == PullBodies(GROUP, 1, 5, 0)
    assert take(transfer, bodies(transfer, ONE + 7, ONE, ONE + 7))
    write(store, transfer)
    assert transfer.pull() == PullBodies(GROUP, 1, 5, ONE + 7)
    assert take(transfer, bodies(transfer, last_id(5)))
    write(store, transfer)
    for number in range(2):
        assert not transfer.is_complete
        assert transfer.pull() == PullState(GROUP, 1, 5, number)
        assert take(transfer, chunk(5, number))
        write(store, transfer)
    assert transfer.is_complete
    assert transfer.snapshot == Snapshot(5, 1, US)
    storage = store.storages[GROUP]
    assert storage.body_ids(0, 9) == [ONE, ONE + 7]
    store.write(
        [
            GroupWrite(
                GROUP, install=Mark(5, 1, US, storage.chunks_of(5)), chunks=[empty_progress_chunk()]
            )
        ]
    )
    assert begin(store, 9).pull() == PullBodies(GROUP, 1, 9, 0)


def test_transfer_resumes_from_saved_progress_after_restart(store: MemoryStore) -> None:
    transfer = begin(store, 5)
    take(transfer, bodies(transfer, ONE, ONE))
    write(store, transfer)
    take(transfer, bodies(transfer, ONE + 1, ONE + 1))  # The process crashes before this write.
    transfer = begin(store, 5)
    assert transfer.pull() == PullBodies(GROUP, 1, 5, ONE)
    take(transfer, bodies(transfer, last_id(5)))
    write(store, transfer)
    take(transfer, chunk(5, 0))
    write(store, transfer)
    assert begin(store, 5).pull() == PullState(GROUP, 1, 5, 1)


def test_transfer_keeps_bodies_but_not_chunks_if_leader_or_checkpoint_changes(
    store: MemoryStore,
) -> None:
    transfer = begin(store, 5)
    take(transfer, bodies(transfer, last_id(5), ONE))
    write(store, transfer)
    take(transfer, chunk(5, 0))
    write(store, transfer)
    assert begin(store, 5, "n3").pull() == PullState(GROUP, 1, 5, 0)
    assert begin(store, 4).pull() == PullState(GROUP, 1, 4, 0)
    assert begin(store, 6).pull() == PullBodies(GROUP, 1, 6, last_id(5))
    transfer.handle_offer("n3", request(6, term=2), 10)
    assert transfer.pull() == PullBodies(GROUP, 1, 6, last_id(5))
    transfer.handle_offer("n1", request(9, term=1), 11)  # an offer from a deposed leader
    assert transfer.giver == "n3"


def test_switch_to_newer_checkpoint_first_pulls_missing_bodies(
    store: MemoryStore,
) -> None:
    transfer = begin(store, 5)
    take(transfer, bodies(transfer, last_id(5), ONE))
    write(store, transfer)
    take(transfer, chunk(5, 0))
    write(store, transfer)
    assert take(transfer, chunk(8, 1, data=b""))
    assert transfer.pull() == PullBodies(GROUP, 1, 8, last_id(5))
    take(transfer, bodies(transfer, last_id(8)))
    write(store, transfer)
    assert transfer.pull() == PullState(GROUP, 1, 8, 0)
    # After a crash at this point, chunks of checkpoint 5 must not be reused for checkpoint 8.
    assert begin(store, 8).pull() == PullState(GROUP, 1, 8, 0)


def test_transfer_completes_if_all_chunks_were_saved_before_restart(store: MemoryStore) -> None:
    transfer = begin(store, 5)
    take(transfer, bodies(transfer, last_id(5)))
    write(store, transfer)
    take(transfer, chunk(5, 0, chunks=1))
    write(store, transfer)
    transfer = begin(store, 5)
    assert not transfer.is_complete
    assert transfer.pull() == PullState(GROUP, 1, 5, 1)
    assert take(transfer, chunk(5, 1, chunks=1, data=b""))
    assert transfer.part is None
    assert transfer.is_complete


def test_unrequested_or_invalid_parts_are_ignored(store: MemoryStore) -> None:
    transfer = begin(store, 5)
    assert not transfer.accept_part(bodies(transfer, ONE, ONE), 0), "no pull is pending"
    wrong = [
        chunk(5, 0),
        bodies(transfer, ONE, ONE + 1),
        bodies(transfer, ONE, ONE, ONE),
        bodies(transfer, ONE + 1, ONE + 1, ONE),
        bodies(transfer, 0),
        bodies(transfer, last_id(5) + 1),
        Bodies(GROUP, 1, 6, 0, ONE, []),
        Bodies(GROUP, 1, 5, 1, ONE, []),
    ]
    assert not any(take(transfer, part) for part in wrong)
    assert take(transfer, bodies(transfer, last_id(5)))
    assert not take(transfer, bodies(transfer, last_id(5))), "a part is already pending"
    write(store, transfer)
    wrong = [chunk(5, 1), chunk(5, 0, data=b""), chunk(0, 0, data=b"")]
    assert not any(take(transfer, part) for part in wrong)
    assert saved_progress(store.storages[GROUP]).to == last_id(5)


def test_token_bucket_limits_bytes_per_second() -> None:
    allowance, taken = TokenBucket(1000, 0), 0
    for now_ms in range(0, 10_001, 50):
        allowance.fill(now_ms)
        while allowance.left:
            allowance.take(300)
            taken += 300
    assert 10_000 <= taken <= 10_000 + 300
    allowance.fill(1_000_000)
    assert allowance.bytes <= 250, "unused allowance must not accumulate"
