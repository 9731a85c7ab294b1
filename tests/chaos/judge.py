"""Builds one lock history from the process logs and the register's writes."""

import heapq
from collections.abc import Iterable, Iterator
from pathlib import Path

from tests.chaos.histories.history import History, Write
from tests.chaos.histories.recorder import Recorder
from tests.chaos.log import Record, read_from


def history_of(logs: Iterable[Path], writes: list[Write]) -> tuple[History, list[Recorder]]:
    """Replay all records in time order, to determine if each writer held its lock."""
    recorders: dict[tuple[Path, int], Recorder] = {}
    judged: list[Write] = []
    later = iter([*writes, None])
    write = next(later)
    for path, record in heapq.merge(*map(_of, logs), key=lambda each: each[1].at_ms):
        while write is not None and write.at <= record.at_ms:
            judged.append(_judged(write, recorders.values()))
            write = next(later)
        key = (path, record.session)
        if key not in recorders:
            recorders[key] = Recorder(f"{path.stem}#{record.session}")
        _replay(recorders[key], record)
    while write is not None:
        judged.append(_judged(write, recorders.values()))
        write = next(later)
    found = list(recorders.values())
    return (
        History(
            [operation for recorder in found for operation in recorder.operations()],
            {lease.name: lease for recorder in found for lease in recorder.leases()},
            judged,
        ),
        found,
    )


def _of(path: Path) -> Iterator[tuple[Path, Record]]:
    return ((path, record) for record in read_from(path, Record))


def _replay(recorder: Recorder, record: Record) -> None:
    if record.sent:
        for operation in record.operations():
            recorder.sent(operation, record.at_ms, record.at_ms)
    else:
        for answer in record.answers():
            recorder.received(answer, record.at_ms)


def _judged(write: Write, recorders: Iterable[Recorder]) -> Write:
    """Return the write with its owner and whether that owner still held the lock."""
    for recorder in recorders:
        found = recorder.holder_of(write.lock, write.token)
        if found is not None:
            owner, valid = found[0], recorder.is_held(*found[1], write.token, write.at)
            return write._replace(owner=owner, valid=valid)
    return write
