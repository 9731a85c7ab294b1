"""Plans the writes that remove all deleted data from a replica of a stopped node.

The sweeper of a running node (see `garbage.py`) tolerates garbage to save writes. Here, a retained
entry is kept only if all of its commands are live.

Each write is valid by itself and of a kind that a running node also makes, so the sequence can be
interrupted anywhere. The caller must persist each write before it takes the next one.
"""

from collections.abc import Callable, Iterator, Mapping
from typing import Final

from broker.core.shard.checkpoints import Checkpointer
from broker.core.shard.garbage import COPY_BYTES_MAX
from broker.core.shard.shard import Shard
from broker.wire import commands as c
from raftlog.write import GroupWrite

RECORDS_MAX: Final = 1024
"""Maximum number of entries or bodies that one write examines."""
DELETED_BYTES_MAX: Final = 8 << 20
"""Size of the deleted entries at which a write is closed."""

type Rewrites = Mapping[int, Callable[[bytes], bytes]]
"""Maps the ID of a live command that contains deleted data to a function that removes that data."""


def erasing_writes(shard: Shard, rewrites: Rewrites) -> Iterator[GroupWrite]:
    """Yield the writes that erase everything that was deleted up to the shard's applied index."""
    if not shard.applied:
        return
    yield from _checkpoint(shard)
    if shard.storage.first_index() <= shard.applied:
        yield GroupWrite(shard.number, compact_to=shard.applied)
    yield from _sweep_entries(shard, rewrites)
    yield from _sweep_bodies(shard, rewrites)


def _checkpoint(shard: Shard) -> Iterator[GroupWrite]:
    mark = shard.storage.checkpoint
    if mark is not None and mark.index == shard.applied:
        return
    checkpointer = Checkpointer(shard, commands_max=0, bytes_max=0, commands_limit=0)
    checkpointer.begin()
    while checkpointer.writing:
        piece = checkpointer.step()
        yield GroupWrite(shard.number, chunks=(piece.chunk,), mark=piece.mark)


def _sweep_entries(shard: Shard, rewrites: Rewrites) -> Iterator[GroupWrite]:
    """Delete each retained entry that contains deleted data, and copy out its live commands."""
    low = 0
    while indices := shard.storage.kept_entries(low, RECORDS_MAX):
        dropped: list[int] = []
        bodies: list[tuple[int, bytes]] = []
        copied = deleted = 0
        for index in indices:
            low = index + 1
            data = shard.storage.entry(index).data
            if ids := shard.machine.ids_between(c.command_id(index, 0), c.last_id(index)):
                batch = c.Batch(data)
                if len(ids) == batch.count and rewrites.keys().isdisjoint(ids):
                    continue
                live = [(id, bytes(batch.command(c.offset_of(id)))) for id in ids]
                bodies += live
                copied += sum(len(body) for _, body in live)
            dropped.append(index)
            deleted += len(data)
            if copied >= COPY_BYTES_MAX or deleted >= DELETED_BYTES_MAX:
                break
        if dropped:
            yield GroupWrite(shard.number, drop_entries=dropped, bodies=bodies)


def _sweep_bodies(shard: Shard, rewrites: Rewrites) -> Iterator[GroupWrite]:
    """Delete the dead bodies, and rewrite the live ones that contain deleted data.

    A body that is newer than the applied index belongs to an unfinished snapshot transfer, which
    does not fetch it again, so it is kept.
    """
    low, last = 0, c.last_id(shard.applied)
    while ids := [id for id in shard.storage.body_ids(low, RECORDS_MAX) if id <= last]:
        low = ids[-1] + 1
        live = set(shard.machine.ids_between(ids[0], ids[-1]))
        if dead := [id for id in ids if id not in live]:
            yield GroupWrite(shard.number, drop_bodies=dead)
        for id in filter(rewrites.__contains__, ids):
            body = shard.storage.body(id)
            assert body is not None, id
            if (rewritten := rewrites[id](body)) != body:
                yield GroupWrite(shard.number, bodies=[(id, rewritten)])
