"""Tests that histories exported in Jepsen's format can be parsed and checked."""

from pathlib import Path
from typing import Any

import edn_format
import pytest

from tests.chaos.histories.call_search import CallSearch
from tests.chaos.histories.calls import Call, CallType
from tests.chaos.histories.history import NEVER
from tests.chaos.histories.jepsen import NOTHING, written
from tests.support.cluster import ROOT

PUBLISHED = sorted((ROOT / "docs" / "evidence").glob("*.edn"))


def read(text: str) -> list[Call]:
    """Parse a history by the rules of the format and of Knossos' `cas-register` model.

    A process runs one operation at a time, and none after an `:info`.
    """
    calls: list[Call] = []
    open_: dict[int, tuple[int, str]] = {}
    gone: set[int] = set()
    for time, event in enumerate(edn_format.loads_all(text, write_ply_tables=False)):
        process, kind, f, value = (
            event[edn_format.Keyword(name)] for name in ("process", "type", "f", "value")
        )
        if kind.name == "invoke":
            assert process not in open_ and process not in gone, event
            open_[process] = (time, f.name)
            continue
        began, name = open_.pop(process)
        assert name == f.name, event
        if kind.name == "info":
            gone.add(process)
        elif kind.name != "ok":
            assert kind.name == "fail", event
            continue  # the operation had no effect
        ended = time if kind.name == "ok" else NEVER
        calls.append(_call(name, value)._replace(who=str(process), began=began, ended=ended))
    assert not open_
    return [call._replace(done=call.ended < NEVER) for call in calls]


def _call(f: str, value: Any) -> Call:
    match f:
        case "read":
            assert value is not None, "Knossos takes any value for right"
            return Call(CallType.READ, "", "", 0, value=_stands(value))
        case "write":
            return Call(CallType.PUT, "", "", 0, value=_stands(value))
        case "cas":
            old, new = value
            return Call(CallType.REPLACE, "", "", 0, value=_stands(new), over=_stands(old))
    raise AssertionError(f)


def _stands(number: int) -> str | None:
    return None if number == NOTHING else str(number)


def is_right(text: str) -> bool:
    """Return whether the history in `text` is linearizable."""
    found = CallSearch(read(text)).run()
    assert found.decided
    return not found.stuck


HISTORY = [
    Call(CallType.PUT, "k", "a", 1, 2, True, "x"),
    Call(CallType.READ, "k", "b", 3, 4, True, "x"),
    Call(CallType.ADD, "k", "b", 5, 6, False, "y"),
    Call(CallType.REPLACE, "k", "a", 5, 8, True, "z", "x"),
    Call(CallType.DELETE, "k", "b", 9, 10, True),
    Call(CallType.DELETE, "k", "b", 11, 12, False),
    Call(CallType.PUT, "k", "b", 13, value="late"),
    Call(CallType.READ, "k", "a", 14, 15, True, None),
    Call(CallType.READ, "k", "b", 16, 17, True, "late"),
]


def test_each_call_is_exported_as_invocation_and_completion() -> None:
    assert written(HISTORY[:3]) == (
        "{:process 0, :type :invoke, :f :write, :value 0}\n"
        "{:process 0, :type :ok, :f :write, :value 0}\n"
        "{:process 1, :type :invoke, :f :write, :value 1}\n"
        "{:process 1, :type :ok, :f :write, :value 1}\n"
        "{:process 2, :type :invoke, :f :read, :value nil}\n"
        "{:process 2, :type :ok, :f :read, :value 1}\n"
        "{:process 2, :type :invoke, :f :cas, :value [0 2]}\n"
        "{:process 2, :type :fail, :f :cas, :value [0 2]}\n"
    )


def test_valid_history_stays_valid_after_export() -> None:
    assert is_right(written(HISTORY))


@pytest.mark.parametrize(
    "wrong",
    [
        Call(CallType.READ, "k", "c", 18, 19, True, "x"),
        Call(CallType.READ, "k", "c", 18, 19, True, None),
        Call(CallType.ADD, "k", "c", 18, 19, True, "w"),
        Call(CallType.DELETE, "k", "c", 18, 19, False),
        Call(CallType.REPLACE, "k", "c", 18, 19, True, "w", "z"),
    ],
    ids=lambda call: call.did.name,
)
def test_invalid_history_stays_invalid_after_export(wrong: Call) -> None:
    assert not is_right(written([*HISTORY, wrong]))


@pytest.mark.slow
@pytest.mark.parametrize("path", PUBLISHED, ids=lambda path: path.name)
def test_published_history_is_linearizable(path: Path) -> None:
    text = path.read_text()
    assert len(read(text)) > 100
    assert is_right(text)
