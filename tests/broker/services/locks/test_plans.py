"""Tests for merging the partial lock pages of several shards."""

from collections import Counter
from pathlib import Path

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from broker.config import Config
from broker.errors import Code
from broker.protocol import ListLocks, ListWaits, Replied, ShowLock
from broker.services.locks.routes import lock_plan, lock_shard
from broker.wire.locks import (
    EDGES_MAX,
    GRAPH_MAX,
    LIST,
    CycleStep,
    DeadlockView,
    LockPage,
    LocksQuestion,
    LockView,
    Party,
    Waits,
    WaitsQuestion,
)
from broker.wire.plans import Caller, Gather, OperationRefused, Query

CALLER = Caller(7, "/", 0, "n1")
DOMAINS = st.sampled_from(["", "a", "b", "c", "stock", "d\0e", "ö"])
KEYS = st.tuples(DOMAINS, st.text("ab\0ö", min_size=1, max_size=2))


CONFIG = Config(data_dir=Path("/nowhere"), shards=5)
MANY = Config(data_dir=Path("/nowhere"), shards=65)


def lock(domain: str, name: str, shard: int = 1) -> LockView:
    return LockView(
        vhost="/",
        domain=domain,
        name=name,
        shard=shard,
        mode="exclusive",
        limit=0,
        held=0,
        waiting=0,
        holders=[],
        waiters=[],
    )


class Shards:
    """Fake shard leaders that answer lock listing queries."""

    def __init__(self, keys: set[tuple[str, str]], looked_max: int) -> None:
        self.keys = keys
        self.looked_max = looked_max
        self.asked: Counter[int] = Counter()
        self.shown = 0

    def answer(self, query: Query) -> msgspec.Raw:
        question = msgspec.msgpack.decode(query.data, type=LocksQuestion)
        assert (query.kind, question.vhost) == (LIST, "/")
        assert isinstance(query.place, int)
        self.asked[query.place] += 1
        here = sorted(
            key
            for key in self.keys
            if lock_shard("/", key[0], CONFIG) == query.place
            and question.domain in (None, key[0])
            and (question.after is None or key > question.after)
        )
        found: list[LockView] = []
        for looked, (domain, name) in enumerate(here, start=1):
            if name.startswith(question.prefix):
                found.append(lock(domain, name, query.place))
            full = len(found) == question.limit or looked == self.looked_max
            if full and looked < len(here):
                self.shown += len(found)
                return page(found, (domain, name))
        self.shown += len(found)
        return page(found, None)


def page(locks: list[LockView], following: tuple[str, str] | None) -> msgspec.Raw:
    return msgspec.Raw(msgspec.msgpack.encode(LockPage(locks=locks, next=following)))


def pages(shards: Shards, wish: ListLocks) -> list[LockPage]:
    """Return all pages, following the cursor as a client would."""
    seen: list[LockPage] = []
    while True:
        plan = lock_plan(CALLER, wish, CONFIG)
        assert isinstance(plan, Gather)
        answer = plan.join([shards.answer(query) for query in plan.queries])
        assert isinstance(answer, Replied)
        told = msgspec.convert(msgspec.to_builtins(answer.value), LockPage)
        seen.append(told)
        if told.next is None:
            return seen
        assert wish.after is None or told.next > wish.after, "the cursor must advance"
        wish = msgspec.structs.replace(wish, after=told.next)


@pytest.mark.slow
@settings(max_examples=200)
@given(
    st.sets(KEYS, max_size=40),
    st.none() | DOMAINS,
    st.sampled_from(["", "a", "\0"]),
    st.integers(1, 12),
    st.integers(1, 30),
)
def test_merged_pages_contain_all_locks_in_order(
    keys: set[tuple[str, str]], domain: str | None, prefix: str, limit: int, looked_max: int
) -> None:
    shards = Shards(keys, looked_max)
    seen = pages(shards, ListLocks(1, domain, prefix, False, None, limit))
    assert all(len(each.locks) <= limit for each in seen)
    assert [(each.domain, each.name) for told in seen for each in told.locks] == sorted(
        key for key in keys if domain in (None, key[0]) and key[1].startswith(prefix)
    )
    if domain is not None:
        assert list(shards.asked) == [lock_shard("/", domain, CONFIG)]


@pytest.mark.slow
def test_large_domain_is_paged_without_overfetching() -> None:
    keys = {("", f"{number:05}") for number in range(5000)}
    keys |= {(f"d{number}", "x") for number in range(500)}
    shards = Shards(keys, 10_000)
    seen = pages(shards, ListLocks(1, None, "", False, None, 500))
    assert len(seen) <= 16
    assert shards.shown <= 3 * len(keys)


def test_invalid_listing_is_rejected_with_field_name() -> None:
    for wish, field in (
        (ListLocks(1, limit=0), "limit 0"),
        (ListLocks(1, limit=1001), "limit 1001"),
        (ListLocks(1, after=("", "x" * 257)), "`after`"),
    ):
        with pytest.raises(OperationRefused, match=f"^{field}") as refused:
            lock_plan(CALLER, wish, CONFIG)
        assert refused.value.code == Code.INVALID_ARGUMENT


def test_single_lock_query_goes_to_shard_of_its_domain() -> None:
    plan = lock_plan(CALLER, ShowLock(1, "stock", "a"), CONFIG)
    assert isinstance(plan, Query)
    assert plan.place == lock_shard("/", "stock", CONFIG)


def test_merged_graph_lists_newest_deadlocks_first_and_flags_truncation() -> None:
    plan = lock_plan(CALLER, ListWaits(1), MANY)
    assert isinstance(plan, Gather)
    assert len(plan.queries) == 64
    question = msgspec.msgpack.decode(plan.queries[0].data, type=WaitsQuestion)
    assert 0 < question.limit * 64 <= GRAPH_MAX
    plan = lock_plan(CALLER, ListWaits(1, "a"), MANY)
    assert isinstance(plan, Gather)
    question = msgspec.msgpack.decode(plan.queries[0].data, type=WaitsQuestion)
    assert (len(plan.queries), question.limit) == (1, EDGES_MAX)
    by = Party(session=1, agent=1)
    step = CycleStep(by=by, domain="", name="a", mode="exclusive", token=1)
    told = [
        Waits(
            edges=[],
            deadlocks=[DeadlockView(at_ms=at_ms, victim=by, cycle=[step]) for at_ms in times],
            cut=cut,
        )
        for times, cut in (([9, 4, 1], False), ([], True), ([8, 5], False))
    ]
    answer = plan.join([msgspec.Raw(msgspec.msgpack.encode(each)) for each in told])
    assert isinstance(answer, Replied)
    assert [each.at_ms for each in answer.value.deadlocks] == [9, 8, 5, 4, 1]
    assert answer.value.cut
