"""Tests that a verdict, and the deletion that follows it, apply only to the examined data."""

import shutil

import pytest

from broker.core.cluster.members.data_state import Contents, DataState, DataVerdict, decide
from broker.server.data_directory import DataChanged, OpenFile, examine
from broker.server.markers import Marker
from broker.server.replaced_data import set_aside
from broker.wire.peers import Cause
from raftlog.store.store import Identity, LmdbStore

STORE = Contents("stamp", has_store=True, disk=b"disk")


def open_store(path):
    return LmdbStore.open(path, Identity("c", "n1"), {}, 1 << 24, 0, journal_bytes=0)


@pytest.mark.parametrize("cause", sorted(set(Cause) - {Cause.REQUESTED}))
def test_verdict_applies_only_to_the_judged_store(cause) -> None:
    verdict = DataVerdict(DataState[cause.name], stamp=STORE.stamp)
    assert decide(STORE, verdict).state.cause is cause
    assert decide(STORE._replace(stamp="other"), verdict).state is DataState.USABLE
    assert decide(Contents(), verdict).state is DataState.EMPTY
    assert decide(STORE._replace(is_requested=True), verdict).state is DataState.REQUESTED


def test_request_neither_stops_a_start_nor_outlasts_its_marker() -> None:
    assert decide(STORE._replace(is_requested=True)).state is DataState.USABLE
    requested = DataVerdict(DataState.REQUESTED, stamp=STORE.stamp)
    assert decide(STORE, requested).state is DataState.USABLE


def test_outdated_store_is_never_resumed() -> None:
    planned = DataVerdict(DataState.DAMAGED, may_resume=True, stamp=STORE.stamp)
    verdict = decide(STORE._replace(outdated="lost writes"), planned)
    assert (verdict.state, verdict.may_resume) == (DataState.OUTDATED, False)


@pytest.mark.parametrize("spare_bytes", [0, 1 << 60], ids=["moved", "deleted"])
@pytest.mark.parametrize("change", ["appears", "exchanged", "marked"])
def test_only_examined_data_is_set_aside(tmp_path, change, spare_bytes) -> None:
    path = tmp_path / "data"
    if change != "appears":
        open_store(path).close()
    found = examine(path)
    if change == "appears":
        open_store(path).close()
    elif change == "exchanged":
        shutil.copytree(path.rename(tmp_path / "old"), path)
    else:
        Marker.KEEP.write(path, "a fork")
    with pytest.raises(DataChanged):
        set_aside(path, found, spare_bytes)
    found = examine(path)
    assert found.has_store
    set_aside(path, found, spare_bytes)
    assert examine(path) == Contents()
    assert examine(path / "replaced").disk == (b"" if spare_bytes else found.disk)


def test_copy_is_not_taken_for_the_open_store(tmp_path) -> None:
    path = tmp_path / "data"
    with open_store(path) as store:
        file = OpenFile(path)
        store.write_meta("name", b"value")
        assert file.stamp() and store.is_at_path()
        shutil.copytree(path.rename(tmp_path / "old"), path)
        assert not file.stamp() and not store.is_at_path()
