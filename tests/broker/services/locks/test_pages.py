"""Tests that lock pages list each lock once, in order, with bounded work per page."""

from collections import Counter
from collections.abc import Iterator
from typing import Any

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from broker.services.locks import views as lock_views
from broker.services.locks.lock import LockEntry, LockHold, SessionLease, Wait
from broker.services.locks.registry import LockRegistry
from broker.services.locks.views import lock_view, page_of, waits_of
from broker.wire.locks import LockPage, LocksQuestion, Mode

NAMES = st.text("ab\0ö", min_size=1, max_size=3)
KEYS = st.tuples(st.sampled_from(["/", "other"]), st.sampled_from(["", "a", "b", "ö"]), NAMES)


def registry_with(keys: dict[tuple[str, str, str], bool]) -> LockRegistry:
    """Build a registry with the locks in `keys`, adding a waiter where the value is true."""
    registry, lease = LockRegistry(), SessionLease(1, 1, 1000)
    registry.tenant(1).leases[1] = lease
    for number, ((vhost, domain, name), waited) in enumerate(keys.items(), start=1):
        lock = registry.create_lock(vhost, domain, name, Mode.EXCLUSIVE, 0)
        registry.hold(LockHold(lock, lease, 1, number, 0, "", number))
        if waited:
            registry.queue(waiting(lock, lease, 2, number + 1000))
    registry.check()
    return registry


def waiting(lock: LockEntry, lease: SessionLease, agent: int, request: int) -> Wait:
    return Wait(lock, lease, agent, Mode.EXCLUSIVE, request, 0, 0, 0, "", None)


def ask(
    domain: str | None = None, prefix: str = "", waited_only: bool = False, limit: int = 9
) -> LocksQuestion:
    return LocksQuestion("/", domain, prefix, waited_only, None, limit)


def pages(registry: LockRegistry, question: LocksQuestion, looks: int) -> Iterator[LockPage]:
    while True:
        page = page_of(registry, question, looks=looks)
        yield page
        if page.next is None:
            return
        assert question.after is None or page.next > question.after, "the cursor must advance"
        question = msgspec.structs.replace(question, after=page.next)


@pytest.mark.slow
@settings(max_examples=200)
@given(
    st.dictionaries(KEYS, st.booleans(), max_size=25),
    st.none() | st.sampled_from(["", "a", "c"]),
    st.sampled_from(["", "a", "b\0"]),
    st.booleans(),
    st.integers(1, 5),
    st.integers(1, 7),
)
def test_pages_contain_all_matching_locks_in_order(
    keys: dict[tuple[str, str, str], bool],
    domain: str | None,
    prefix: str,
    waited_only: bool,
    limit: int,
    looks: int,
) -> None:
    registry = registry_with(keys)
    seen = list(pages(registry, ask(domain, prefix, waited_only, limit), looks))
    assert all(len(page.locks) <= limit for page in seen)
    assert [(lock.domain, lock.name) for page in seen for lock in page.locks] == sorted(
        (place, name)
        for (vhost, place, name), waited in keys.items()
        if vhost == "/"
        and domain in (None, place)
        and name.startswith(prefix)
        and (waited or not waited_only)
    )
    # Released locks must leave no trace in the index.
    for number, place in enumerate(list(keys), start=1):
        lock = registry.lock(*place)
        assert lock is not None
        if lock.queue is not None:
            registry.unqueue(next(iter(lock.queue.values())))
        registry.release(registry.tenant(1).leases[1].holds[number])
        registry.forget(lock)
    registry.check()
    assert page_of(registry, ask()) == LockPage(locks=[], next=None)


def test_page_scans_bounded_number_of_locks() -> None:
    registry = registry_with({("/", f"{at % 50:02}", f"{at:05}"): at == 4999 for at in range(5000)})
    looked: Counter[str] = Counter()
    view = lock_views.lock_view

    def counted(lock: LockEntry, *how: Any) -> object:
        looked[lock.name] += 1
        return view(lock, *how)

    lock_views.lock_view = counted  # type: ignore[assignment]
    try:
        seen = list(pages(registry, ask(waited_only=True, limit=10), 600))
        assert 5000 // 600 <= len(seen) <= 5000 // 600 + 1
        assert sum(looked.values()) == 1
        last = page_of(registry, ask(prefix="04999"), looks=100)
        assert [lock.name for lock in last.locks] == ["04999"]
    finally:
        lock_views.lock_view = view


@pytest.mark.slow
def test_long_holder_and_waiter_lists_are_truncated_but_counted() -> None:
    registry, lease = LockRegistry(), SessionLease(1, 1, 1000)
    registry.tenant(1).leases[1] = lease
    lock = registry.create_lock("/", "", "a", Mode.SHARED, 0)
    for agent in range(300):
        registry.hold(LockHold(lock, lease, agent, agent, 0, "", agent + 1))
    for agent in range(300, 500):
        registry.queue(waiting(lock, lease, agent, agent))
    seen = lock_view(lock, 3)
    assert (seen.held, len(seen.holders), seen.waiting, len(seen.waiters)) == (300, 3, 200, 3)
    assert [waiter.by.agent for waiter in seen.waiters] == [300, 301, 302]
    edges = waits_of(registry, "/", None)
    first = [next(edges) for _ in range(301)]
    assert [edge.token for edge in first] == [*range(1, 301), 1]
    assert sum(edge.token == 0 for edge in waits_of(registry, "/", "")) == 199
    assert list(waits_of(registry, "/", "other")) == []
    assert list(waits_of(registry, "other", None)) == []
