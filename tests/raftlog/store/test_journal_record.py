"""Tests for the journal format: complete writes, torn writes and corruption."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftlog.store import journal_record
from raftlog.store.journal_record import (
    LOG,
    PAGE_BYTES,
    STATE,
    JournalDamaged,
    JournalTooNew,
    Put,
    check_head,
    checksum_seed,
    encode_head,
    encode_journal_batch,
    encoded_batch_size,
)

DISK = bytes(range(16))
SEED = checksum_seed(DISK)
BASE = 41


def puts(number: int, size: int = 10) -> list[Put]:
    return [Put(LOG, b"key%d" % number, b"r" * size), Put(STATE, b"\0\7", b"state%d" % number)]


def journal(*turns: bytes, pages: int = 16) -> bytes:
    return b"".join((bytes(PAGE_BYTES), *turns)).ljust(pages * PAGE_BYTES, b"\0")


def turn(number: int, base: int = BASE, size: int = 10) -> bytes:
    return encode_journal_batch(SEED, base, number, puts(number, size))


def found(data: bytes, base: int = BASE) -> list[list[Put]]:
    return [each.puts for each in journal_record.decode_batches_after(data, SEED, base)]


def test_writes_are_read_in_order() -> None:
    data = journal(turn(1), turn(2, size=9000), turn(3))
    assert found(data) == [puts(1), puts(2, 9000), puts(3)]
    assert found(journal()) == []


@given(
    puts=st.lists(
        st.builds(Put, st.sampled_from([STATE, LOG]), st.binary(max_size=16), st.binary())
    )
)
def test_journal_record_round_trips(puts: list[Put]) -> None:
    data = encode_journal_batch(SEED, BASE, 1, puts)
    assert len(data) == encoded_batch_size(puts)
    assert found(journal(data)) == [puts]


def test_journal_encoding_is_stable() -> None:
    """Any change is a new format, and old journals must still be read or be rejected."""
    data = encode_journal_batch(SEED, 258, 3, [Put(LOG, b"key", b"record")])
    assert len(data) == PAGE_BYTES
    assert data.rstrip(b"\0").hex() == (
        "7a4a524e" + "3a90cec7" + "0000000000000102" + "00000003" + "0000000f"
        "02" + "03" + "00000006" + b"keyrecord".hex()
    )
    assert encode_head(DISK, 1 << 20).rstrip(b"\0").hex() == (
        "01" + "0c51bd0b" + "01" + "0000000000100000" + DISK.hex()
    )


def test_writes_based_on_earlier_transaction_are_ignored() -> None:
    old = [turn(number, BASE - 1) for number in (1, 2, 3, 4)]
    assert found(journal(*old)) == []
    assert found(journal(turn(1), *old[1:])) == [puts(1)]
    assert found(journal(turn(1, size=5000), *old[2:])) == [puts(1, 5000)]


def test_journal_ahead_of_lmdb_is_corrupt() -> None:
    """This means that the LMDB file was rolled back or replaced."""
    for data in (journal(turn(1)), journal(turn(1, BASE - 1), turn(2))):
        with pytest.raises(
            JournalDamaged, match="follows LMDB transaction 41, but LMDB is at transaction 40"
        ):
            journal_record.decode_batches_after(data, SEED, BASE - 1)


@pytest.mark.parametrize("cut", [0, 1, 7, 23, 24, 30, 4095, 4096, 5000, 9000])
def test_truncated_write_ends_journal(cut: int) -> None:
    last = turn(3, size=9000)
    old = bytes(range(256)) * 48
    data = journal(turn(1), turn(2), last[:cut] + old[cut : len(last)])
    assert found(data) == [puts(1), puts(2)]


@given(st.sets(st.integers(0, 23)))
def test_write_with_missing_sectors_ends_journal(sectors: set[int]) -> None:
    new, old = turn(2, size=12000), turn(2, base=BASE - 1, size=12001)
    assert len(new) == len(old) == 24 * 512
    mixed = b"".join(
        (new if sector in sectors else old)[512 * sector : 512 * (sector + 1)]
        for sector in range(24)
    )
    whole = mixed == new
    assert found(journal(turn(1), mixed)) == [puts(1)] + [puts(2, 12000)] * whole


@pytest.mark.parametrize("at", [0, 5, 9, 18, 21, 30, 50])
def test_corrupt_write_before_intact_one_is_reported(at: int) -> None:
    data = bytearray(journal(turn(1), turn(2), turn(3)))
    data[2 * PAGE_BYTES + at] ^= 16
    with pytest.raises(JournalDamaged, match="write 2 is damaged, but the later write 3 is not"):
        found(bytes(data))


def test_record_forged_in_message_body_is_ignored() -> None:
    """The body contains a valid-looking record, and the first page of its own write is lost."""
    forged = encode_journal_batch(checksum_seed(b"another disk's.."), BASE, 9, puts(9))
    body = bytes(PAGE_BYTES - 24 - 6 - 3) + forged * 2
    lost = encode_journal_batch(SEED, BASE, 2, [Put(LOG, b"key", body)])
    assert lost[PAGE_BYTES : PAGE_BYTES + 8] == forged[:8]
    assert found(journal(turn(1), bytes(PAGE_BYTES), lost[PAGE_BYTES:])) == [puts(1)]


def test_header_identifies_directory_and_size() -> None:
    head = encode_head(DISK, 4 * PAGE_BYTES)
    check_head(head + bytes(3 * PAGE_BYTES), DISK)
    with pytest.raises(JournalDamaged, match="another data directory"):
        check_head(head + bytes(3 * PAGE_BYTES), DISK[::-1])
    with pytest.raises(JournalDamaged, match="has 12288 bytes, but should have 16384"):
        check_head(head + bytes(2 * PAGE_BYTES), DISK)
    with pytest.raises(JournalDamaged, match="invalid header"):
        check_head(b"", DISK)
    for at in range(30):
        damaged = bytearray(head + bytes(3 * PAGE_BYTES))
        damaged[at] ^= 2
        with pytest.raises((JournalDamaged, JournalTooNew)):
            check_head(bytes(damaged), DISK)
