"""Lists a shard's open chords, for the list of open workflows.

The store knows only the digest of a chord's key, but each stored part names that key. A chord can
therefore be listed once one of its parts has arrived, and hashing the name proves that it belongs
to the caller's virtual host.
"""

from typing import Final

from broker.core.shard.shard import Shard
from broker.services.results.erasable import named_keys
from broker.services.results.machine import ResultMachine
from broker.services.results.routes import OpenChordsQuestion, group_digest
from broker.wire.results import FoundChords

STEP_CHORDS: Final = 2000
STEP_PARTS: Final = 64
STEP_BYTES: Final = 1 << 20
"""Limits of one step: the chords examined, the parts read, and the approximate bytes read."""
NAMED_BYTES: Final = 4096
"""Length of the start of a part that is searched for its key, which precedes the task's result."""


def find_open_chords(shard: Shard, question: OpenChordsQuestion, shards: int) -> FoundChords:
    """Return the keys of the next batch of open chords, in the order in which they were started."""
    keys: list[str] = []
    read, size, position = 0, 0, question.start
    for group, id in shard.machine[ResultMachine].first_parts(question.start):
        if position - question.start >= STEP_CHORDS or read >= STEP_PARTS or size >= STEP_BYTES:
            return FoundChords(keys, position, shards)
        position += 1
        if id is not None:
            value = shard.read_value_command(id).value
            read, size = read + 1, size + len(value)
            # The parts of a repair chord name the chord that failed, so it is not listed.
            names = named_keys(value[:NAMED_BYTES])
            keys += [key for key in names if group_digest(question.vhost, key) == group][:1]
    return FoundChords(keys, None, shards)
