"""An operation has the fields of the command that it becomes, so they are copied in one go."""

from __future__ import annotations

from importlib import import_module
from typing import get_args

import pytest

from broker.protocol import AnyOperation
from broker.wire import cache, locks, results, tasks
from broker.wire.base import converted
from broker.wire.commands import COMMANDS, AnyCommand
from broker.wire.plans import Caller

MODULES = ("access", "base", "cache", "keys", "locks", "metadata", "queues", "results")
NAMES = {"queue", "key", "group", "part"}
"""Fields whose names the routes replace by ids or digests."""


@pytest.mark.parametrize(("operation", "command"), COMMANDS.items())
def test_a_command_gets_each_field_from_its_operation_or_the_session(operation, command) -> None:
    mine, given = {*operation.__struct_fields__}, {"session", "floor", "vhost"}
    wanted = (
        {*command.__struct_fields__} - {"crowded", "has_limits", "is_of_task"} - ({"by"} - mine)
    )  # a node adds these
    assert wanted <= mine | given | NAMES
    # The place is chosen by these alone, or is part of what replaces a name.
    assert mine - wanted <= {"shard", "cache", "domain", "name"}


@pytest.mark.parametrize("words", [AnyOperation, AnyCommand])
def test_what_brings_a_value_is_refused_where_too_much_waits(words) -> None:
    """But for a change that comes back: the session has no other place for it. And no client sends
    the blocks of the history and of results."""
    bringing = {
        word for word in get_args(words) if {"payload", "value"} & {*word.__struct_fields__}
    }
    carrying = {word for word in get_args(words) if getattr(word, "carries", False)}
    taken = {cache.ReturnCached, cache.CacheReturn, tasks.HistorySeal, tasks.NumbersSeal}
    taken |= {results.ResultsSeal, results.ResultRecall}
    assert bringing - carrying == taken & {*get_args(words)}
    assert carrying <= bringing


def test_a_command_has_the_fields_of_its_sources_and_what_replaces_them() -> None:
    caller, bound = Caller(5, "/", 6, "n1"), locks.BreakLock(7, "domain", "name", 3)
    command = converted(locks.LockBreak, bound, caller, name="other")
    assert command == locks.LockBreak(5, 7, 6, "/", "domain", "other", 3)


def test_a_name_means_the_same_in_all_modules_whose_names_are_handed_on() -> None:
    """`protocol` and `commands` import all names, so the second meaning would hide the first."""
    modules = [import_module(f"broker.wire.{name}") for name in MODULES]
    meanings: dict[str, list[object]] = {}
    for module in modules:
        for name, meaning in vars(module).items():
            if not name.startswith("_"):
                meanings.setdefault(name, []).append(meaning)
    assert not [name for name, all in meanings.items() if any(one is not all[0] for one in all)]
