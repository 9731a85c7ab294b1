"""Deletes the results of a group together, instead of waiting for a commit per member.

Celery still calls `forget` on every member. The first of those calls deletes all the results, so
errors and retries are those of a single call, and the others only discard local state. A result or
backend that overrides one of the methods involved is left out, because it may read or keep a value.
"""

from collections.abc import Callable, Iterator
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import wraps
from typing import Any, Final

from celery.result import AsyncResult, ResultSet

from kombu_transport.patching import Patch


@dataclass(slots=True)
class _Deletion:
    keys: set[str] = field(default_factory=set)
    is_done: bool = False


_DELETIONS: Final[ContextVar[dict[Any, _Deletion]]] = ContextVar("raftmq_deletions")
"""The keys that the current `ResultSet.forget` covers, by backend."""


def delete_with_group(backend: Any, key: str) -> bool:
    """Delete a key with the rest of the group being forgotten. Return False if it is in none."""
    if (deletion := _deletion_of(backend, key)) is None:
        return False
    if not deletion.is_done:
        backend._settle_keys(deletion.keys)
        backend.asked(lambda results: results._delete_many(deletion.keys))
        deletion.is_done = True
    return True


def _deletion_of(backend: Any, key: str) -> _Deletion | None:
    deletion = _DELETIONS.get({}).get(backend)
    return deletion if deletion is not None and key in deletion.keys else None


def inherits(instance: object, base: type, method: str) -> bool:
    """Return whether neither an object nor its class overrides a method of `base`."""
    return getattr(getattr(instance, method, None), "__func__", None) is getattr(base, method)


def _members(group: Any) -> Iterator[Any]:
    """Yield the results that Celery will forget, including the parents of tasks, not of sets."""
    left, seen = [group], set()
    while left:
        if id(each := left.pop()) in seen:
            continue
        seen.add(id(each))
        if each is group or inherits(each, ResultSet, "forget"):
            if isinstance(each.results, list | tuple):  # an iterator must be left to Celery
                left += each.results
        elif inherits(each, AsyncResult, "forget"):
            left.append(each.parent)
            yield each


def forgetting_together(forget: Callable[..., Any], _: object) -> Callable[..., Any]:
    @wraps(forget)
    def forget_together(self: Any, *args: Any, **options: Any) -> Any:
        deletions: dict[Any, _Deletion] = {}
        for member in _members(self):
            if getattr(backend := member.backend, "_forgets_in_bulk", False) is True:
                key = backend.get_key_for_task(member.id)
                if _deletion_of(backend, key) is None:  # or else an enclosing group covers it
                    deletions.setdefault(backend, _Deletion()).keys.add(key)
        with _DELETIONS.set(_DELETIONS.get({}) | deletions):
            return forget(self, *args, **options)

    return forget_together


RESULT_PATCHES: Final = (
    Patch(
        "celery.result:ResultSet.forget",
        forgetting_together,
        "Forgetting a group would wait for a commit per member.",
    ),
)
"""Installed when a RaftMQ result backend is created, because the broker may be another one."""
