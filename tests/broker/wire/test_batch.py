"""Tests for encoding, indexing and validating the command batches in log entries."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec import DecodeError

from broker.wire.commands import (
    Batch,
    BatchError,
    Settle,
    command_id,
    encode,
    encode_batch,
    index_of,
    offset_of,
)

COMMANDS = st.lists(st.binary(max_size=40), min_size=1, max_size=20)


@given(COMMANDS, st.integers(0, 2**63))
def test_every_command_is_found_by_offset(commands: list[bytes], now_ms: int) -> None:
    batch = Batch(encode_batch(now_ms, commands))
    assert (batch.now_ms, batch.count) == (now_ms, len(commands))
    assert [bytes(batch.command(i)) for i in range(batch.count)] == commands


def test_commands_are_decoded_in_order() -> None:
    commands = [Settle(1, seq, 1, 7, 0, tuple(range(seq))) for seq in (1, 300, 2)]
    assert Batch(encode_batch(1, [encode(each) for each in commands])).commands() == commands
    with pytest.raises(DecodeError):
        Batch(encode_batch(1, [encode(commands[0]), b"\x93\x0e\x01"])).commands()


@given(COMMANDS, st.data())
def test_truncated_or_extended_batch_is_rejected(
    commands: list[bytes], data: st.DataObject
) -> None:
    encoded = encode_batch(1, commands)
    cut = data.draw(st.integers(0, len(encoded) - 1))
    with pytest.raises(BatchError):
        Batch(encoded[:cut])
    with pytest.raises(BatchError):
        Batch(encoded + b"\0")


def test_unknown_format_is_rejected() -> None:
    encoded = encode_batch(1, [b"a"])
    with pytest.raises(BatchError, match="format 1"):
        Batch(b"\x02" + encoded[1:])


@given(st.integers(1, 2**43), st.integers(0, 2**20 - 1), st.integers(1, 2**43))
def test_command_ids_increase_with_log_index(index: int, offset: int, other: int) -> None:
    id = command_id(index, offset)
    assert (index_of(id), offset_of(id)) == (index, offset)
    if other > index:
        assert command_id(other, 0) > id
