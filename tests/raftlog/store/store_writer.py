"""A process that writes to a store and prints its durable progress until a test kills it.

Usage: `python store_writer.py DIRECTORY MODE`, where the mode is one of:

    kill          print the last index after each write
    limit         also limit the file size, and print the resulting failure
    cycle         perform every kind of write in turn (`cycle_write`) and print its number
    small         like `kill`, with a journal that fills after a few writes
    limit-small   like `limit`, with the small journal
"""

import resource
import sys
from itertools import count
from pathlib import Path

from raftlog.messages import Entry, HardState, Membership
from raftlog.store.journal import JOURNAL_BYTES
from raftlog.store.journal_record import PAGE_BYTES
from raftlog.store.store import Identity, LmdbStore
from raftlog.store_errors import StoreFailed
from raftlog.write import GroupWrite, Mark

GROUPS = 4
IDENTITY = Identity("cluster", "node")
MAP_BYTES = 64 << 20
SMALL_JOURNAL = 97 * PAGE_BYTES


def body(group: int, index: int) -> bytes:
    """Return the expected data of an entry. Sizes vary to exercise overflow pages."""
    return f"{group}/{index}/".encode() * (1 + index * 37 % 900)


def open_store(path: Path, journal_bytes: int = JOURNAL_BYTES) -> LmdbStore:
    return LmdbStore.open(
        path,
        IDENTITY,
        {group: [1, 2, 3] for group in range(GROUPS)},
        map_bytes=MAP_BYTES,
        cache_bytes=1 << 20,
        journal_bytes=journal_bytes,
    )


def turn(store: LmdbStore, index: int) -> None:
    store.write(
        [
            GroupWrite(group, HardState(1, 1, index - 1), [Entry(index, 1, 0, body(group, index))])
            for group in range(GROUPS)
        ]
    )


def cycle_write(number: int, group: int) -> GroupWrite:
    """Return write `number`, counted from 1. The number alone determines the resulting state.

    In each cycle of ten, write 1 appends entries, 2 and 3 store chunks, 4 sets the mark and
    compacts, 5 copies and drops some retained entries, 6 drops more, 7 drops some bodies, and 8 to
    10 install a snapshot.
    """
    round_, step = divmod(number - 1, 10)
    base = round_ * 50  # the log is empty and starts here
    index = base + 8
    mark = Mark(index, 1, Membership(voters=(1, 2, round_ + 3)), 2)
    snapshot = Mark(base + 50, 1, Membership(voters=(1, round_ + 3)), 2)
    match step:
        case 0:
            entries = [Entry(at, 1, 0, body(group, at)) for at in range(base + 1, base + 13)]
            return GroupWrite(group, HardState(1, 1, base), entries)
        case 1 | 2:
            return GroupWrite(group, chunks=[(index, step - 1, body(group, index))])
        case 3:
            return GroupWrite(group, HardState(1, 1, base + 8), mark=mark, compact_to=base + 6)
        case 4:
            copied = [(at, body(group, at)) for at in range(base + 1, base + 4)]
            return GroupWrite(group, bodies=copied, drop_entries=[at for at, _ in copied])
        case 5:
            return GroupWrite(group, drop_entries=range(base + 4, base + 6))
        case 6:
            return GroupWrite(group, drop_bodies=[base + 1, base + 2])
        case 7 | 8:
            number = step - 7
            return GroupWrite(
                group,
                bodies=[(base + 40 + number, body(group, 40))],
                chunks=[(base + 50, number, body(group, base + 50 + number))],
            )
        case _:
            return GroupWrite(group, HardState(1, 1, base + 50), install=snapshot)


def cycle(store: LmdbStore) -> None:
    """Perform the writes of `cycle_write` forever. The store must be new."""
    for number in count(1):
        store.write([cycle_write(number, group) for group in range(GROUPS)])
        print(number, flush=True)


def main(path: Path, mode: str) -> None:
    store = open_store(path, SMALL_JOURNAL if "small" in mode else JOURNAL_BYTES)
    if mode == "cycle":
        cycle(store)
    if mode.startswith("limit"):
        turn(store, 1)
        size = (path / "data.mdb").stat().st_size
        resource.setrlimit(resource.RLIMIT_FSIZE, (size + 65536, size + 65536))
    index = store.group(0).last_index()
    while True:
        index += 1
        try:
            turn(store, index)
        except StoreFailed as error:
            print("failed", error, flush=True)
            return
        print(index, flush=True)


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2])
