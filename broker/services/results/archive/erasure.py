"""Removes the values of deleted, overwritten and expired results from archive blocks.

A replica rewrites its own copy of a block, without a log entry. This is safe because bodies are not
replicated state, and a vacant or expired slot is never read again.
"""

from functools import partial

from msgspec.structs import replace

from broker.core.shard.erasure import Rewrites
from broker.core.shard.machine import ShardMachine
from broker.services.results.archive.blocks import Block
from broker.services.results.archive.pages import BlockReader, PageWriter
from broker.services.results.machine import ResultMachine
from broker.wire.commands import decode, encode
from broker.wire.results import ResultsSeal


def block_rewrites(machine: ShardMachine) -> Rewrites:
    """Return a rewrite for every block, because only its records show which results expired."""
    blocks = machine[ResultMachine].blocks.by_id
    return {id: partial(_erase_values, block, machine.now_ms) for id, block in blocks.items()}


def _erase_values(block: Block, now_ms: int, command: bytes) -> bytes:
    seal = decode(command)
    assert isinstance(seal, ResultsSeal), block.id
    reader, slots = BlockReader(block.id, seal), range(block.slots)
    dead = {at for at in slots if block.is_vacant(at) or reader.record(at).has_expired(now_ms)}
    if not any(map(reader.value, sorted(dead))):
        return command
    pages = PageWriter()
    for slot in slots:
        pages.add(b"" if slot in dead else reader.value(slot))
    return encode(replace(seal, value=pages.finish()))
