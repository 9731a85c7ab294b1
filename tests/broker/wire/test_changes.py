"""Tests that operations have the fields of their commands, which allows a direct copy."""

from importlib import import_module
from typing import get_args

import pytest

from broker.protocol import AnyOperation
from broker.wire import cache, locks, results, tasks
from broker.wire.base import convert_struct
from broker.wire.commands import COMMANDS, AnyCommand
from broker.wire.plans import Caller

MODULES = ("access", "base", "cache", "keys", "locks", "metadata", "queues", "results")
NAMES = {"queue", "key", "group", "part"}
"""Fields whose names the routes replace with IDs or digests."""


@pytest.mark.parametrize(("operation", "command"), COMMANDS.items())
def test_command_fields_come_from_operation_or_session(operation, command) -> None:
    mine, given = {*operation.__struct_fields__}, {"session", "floor", "vhost"}
    wanted = (
        {*command.__struct_fields__}
        - {"crowded", "has_limits", "is_of_task", "fence_key", "may_differ", "is_reserved"}
        - ({"by"} - mine)
    )  # added by the node
    assert wanted <= mine | given | NAMES
    # The remaining fields select the shard, are part of an ID or digest, or are audited.
    assert mine - wanted <= {
        "shard",
        "cache",
        "domain",
        "name",
        "message",
        "purpose",
        "is_erasure",
        "is_secret",
    }


@pytest.mark.parametrize("words", [AnyOperation, AnyCommand])
def test_messages_with_values_are_subject_to_backpressure(words) -> None:
    """Cache write-backs are exempt, because the session cannot keep the value elsewhere.

    History and result blocks are exempt because clients do not send them.
    """
    bringing = {
        word for word in get_args(words) if {"payload", "value"} & {*word.__struct_fields__}
    }
    carrying = {word for word in get_args(words) if getattr(word, "carries", False)}
    taken = {cache.ReturnCached, cache.CacheReturn, tasks.HistorySeal, tasks.NumbersSeal}
    taken |= {tasks.HistoryThin, results.ResultsSeal, results.ResultRecall}
    assert bringing - carrying == taken & {*get_args(words)}
    assert carrying <= bringing


def test_conversion_copies_fields_and_applies_overrides() -> None:
    caller, bound = Caller(5, "/", 6, "n1"), locks.BreakLock(7, "domain", "name", 3)
    command = convert_struct(locks.LockBreak, bound, caller, name="other")
    assert command == locks.LockBreak(5, 7, 6, "/", "domain", "other", 3)


def test_reexported_modules_have_no_conflicting_names() -> None:
    """`protocol` and `commands` import all names, so one definition would shadow another."""
    modules = [import_module(f"broker.wire.{name}") for name in MODULES]
    meanings: dict[str, list[object]] = {}
    for module in modules:
        for name, meaning in vars(module).items():
            if not name.startswith("_"):
                meanings.setdefault(name, []).append(meaning)
    assert not [name for name, all in meanings.items() if any(one is not all[0] for one in all)]
