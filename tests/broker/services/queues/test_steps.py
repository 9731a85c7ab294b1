"""Tests that a workflow step is queued once, in a bounded amount of memory."""

from itertools import count

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker.core.shard import incremental_encoding
from broker.core.shard.limits import Limits
from broker.core.shard.machine import ShardMachine, format_of
from broker.errors import Code
from broker.server.services import MACHINES
from broker.services.queues import step_ids
from broker.services.queues.machine import QueueMachine
from broker.wire import commands as c
from broker.wire import effects as e
from broker.wire.base import UpgradeFinalize
from broker.wire.resends import RESEND_LOGGED, first_attempt_step, resend_of
from broker.wire.settings import QueueSettings

MINUTE, HOUR, DAY = 60_000, 3_600_000, 86_400_000
STEP_MS = 10 * MINUTE
FAST, SLOW = {}, {"ttl_ms": 9 * DAY}
on_both_paths = pytest.mark.parametrize("options", [FAST, SLOW], ids=["fast", "slow"])


class StepShard:
    """A shard with queues 1 and 2, and a twin that is restored before each entry."""

    def __init__(self, level=37, **limits):
        self.machine, self._twin = (
            ShardMachine(MACHINES, shard=1, shards=2, limits=Limits(**limits), place=lambda *_: 1)
            for _ in range(2)
        )
        self.now_ms, self._seqs = 1000, count(1)
        self.apply(UpgradeFinalize(level), *(c.QueueCreate(id, 0, None) for id in (1, 2)))

    def apply(self, *commands):
        """Apply an entry, and return the codes of its rejections."""
        entry = self.machine.applied + 1, self.now_ms, list(commands)
        self._twin.restore(self.machine.snapshot())
        effects = self.machine.apply(*entry)
        assert self._twin.apply(*entry) == effects
        assert self._twin.state_hash() == self.machine.state_hash()
        self.machine.check()
        return [each.code for each in effects if isinstance(each, e.Refuse)]

    def head(self, session=7):
        seq = next(self._seqs)
        return session, seq, seq

    def enqueue(self, step=0, queues=(1,), session=7, **options):
        options["key"] = step
        if step:
            options[RESEND_LOGGED] = [[], step, STEP_MS]
        return c.Enqueue(*self.head(session), queues, "", "", 0, options, b"")

    def ready(self, queue=1):
        return self.machine[QueueMachine].view.counts(queue)[0]

    def is_queued(self, step=0, queue=1, **options):
        before = self.ready(queue)
        assert self.apply(self.enqueue(step, (queue,), **options)) == []
        return self.ready(queue) > before

    @property
    def ids(self):
        """The number of step IDs and deduplication IDs."""
        return self.machine.bodiless_count()


@on_both_paths
@pytest.mark.parametrize(
    ("age_ms", "is_queued"), [(0, False), (HOUR, False), (DAY - 1, False), (DAY, True)]
)
def test_step_is_recognized_for_a_day(options, age_ms, is_queued):
    shard = StepShard()
    assert shard.is_queued(5, **options)
    shard.now_ms += age_ms
    assert shard.is_queued(5, **options) == is_queued


def test_last_step_of_a_generation_lasts_twelve_hours():
    shard = StepShard()
    for step, pause_ms in ((1, 12 * HOUR - 1), (2, 1), (3, 12 * HOUR - 1)):
        assert shard.is_queued(step)
        shard.now_ms += pause_ms
    assert not shard.is_queued(2)
    shard.now_ms += 1
    assert [shard.is_queued(step) for step in (1, 2, 3)] == [True, False, False]


@on_both_paths
def test_repeated_step_is_renewed(options):
    shard, queued = StepShard(), []
    for _ in range(4):
        queued.append(shard.is_queued(5, **options))
        shard.now_ms += 20 * HOUR
    assert queued == [True, False, False, False]


def test_repeated_step_moves_to_the_current_generation(monkeypatch):
    monkeypatch.setattr(step_ids, "GENERATION_STEPS", 2)
    shard = StepShard()
    assert [step for step in (1, 2, 3, 1, 4, 1, 2) if shard.is_queued(step)] == [1, 2, 3, 4, 2]


def test_idle_shard_requests_a_tick_that_frees_its_steps():
    shard = StepShard()
    shard.is_queued(5)
    assert (shard.ids, shard.machine.due_ms()) == (1, shard.now_ms + DAY)
    shard.now_ms += DAY
    shard.apply(c.Tick())
    assert (shard.ids, shard.machine.due_ms()) == (0, None)


@on_both_paths
def test_each_queue_accepts_a_step_once(options):
    shard = StepShard()
    shard.is_queued(5, **options)
    for _ in range(2):
        shard.apply(shard.enqueue(5, (1, 2, 2), **options))
    assert (shard.ready(1), shard.ready(2)) == (1, 1)


def test_moved_or_dead_lettered_step_is_not_its_own_duplicate():
    shard = StepShard()
    assert shard.is_queued(5) and shard.is_queued(5, session=-1)


@pytest.mark.parametrize("is_own_limit", [False, True])
def test_full_queue_confirms_known_step_and_does_not_record_rejected_one(is_own_limit):
    shard = StepShard(ready_per_queue_max=9 if is_own_limit else 1)
    if is_own_limit:
        shard.apply(c.Configure(1, QueueSettings(length_max=1, overflow=1), 1))
    assert shard.is_queued(5) and not shard.is_queued(5)
    assert shard.apply(shard.enqueue(6, (2, 1))) == [Code.RESOURCE_EXHAUSTED]
    shard.apply(c.Purge(*shard.head(), 1))
    assert shard.is_queued(6, 1) and shard.is_queued(6, 2)


def test_merged_step_outlasts_its_deduplication_id():
    shard = StepShard()
    assert shard.is_queued(dedup_id="a") and not shard.is_queued(5, dedup_id="a")
    shard.now_ms += HOUR
    assert not shard.is_queued(5, dedup_id="a") and shard.is_queued(6, dedup_id="a")


@on_both_paths
def test_steps_and_deduplication_ids_do_not_limit_each_other(monkeypatch, options):
    monkeypatch.setattr(step_ids, "GENERATION_STEPS", 3)
    shard = StepShard(dedup_ids_per_queue_max=4)
    assert all(shard.is_queued(step, **options) for step in range(1, 10))
    assert all(shard.is_queued(dedup_id=id) for id in "abcd")
    assert shard.apply(shard.enqueue(dedup_id="e")) == [Code.RESOURCE_EXHAUSTED]
    assert all(shard.is_queued(step, **options) for step in range(10, 20))
    assert not shard.is_queued(19, **options)
    assert not any(shard.is_queued(dedup_id=id) for id in "abcd")


@on_both_paths
def test_steps_are_deduplication_ids_in_a_log_of_0_4(options):
    shard = StepShard(36, dedup_ids_per_queue_max=4)
    assert [shard.is_queued(step, **options) for step in (1, 2, 3, 1, 3)] == [1, 1, 1, 0, 1]
    assert all(shard.is_queued(dedup_id=id) for id in "ab")
    assert shard.apply(shard.enqueue(dedup_id="c")) == [Code.RESOURCE_EXHAUSTED]
    shard.now_ms += STEP_MS
    assert shard.is_queued(1, **options) and format_of(shard.machine.snapshot()) == 6


@on_both_paths
def test_step_from_before_the_upgrade_is_recognized_and_renewed(options):
    shard = StepShard(36)
    assert shard.is_queued(5) and shard.is_queued(6)
    shard.apply(UpgradeFinalize(37))
    assert not shard.is_queued(5, **options) and format_of(shard.machine.snapshot()) == 7
    shard.now_ms += HOUR
    assert not shard.is_queued(5, **options) and shard.is_queued(6, **options)
    assert shard.ids == 2  # the queue's own copies are gone


def test_sustained_load_keeps_the_newest_steps_within_the_budget(monkeypatch):
    monkeypatch.setattr(step_ids, "GENERATION_STEPS", 4500)
    shard, sizes = StepShard(), []
    for first in range(1, 24_000, 3000):
        shard.now_ms += 1000
        shard.apply(*map(shard.enqueue, range(first, first + 3000)), c.Purge(*shard.head(), 1))
        sizes.append(shard.ids)
    assert sizes == [3000, 6000, 9000, 7500, 6000, 9000, 7500, 6000]
    assert len(shard.machine.snapshot()) < 10 * 6000 + 30_000
    assert not shard.is_queued(18_001) and shard.is_queued(18_000)


def test_checkpoint_encodes_steps_later_and_ignores_newer_ones():
    shard = StepShard()
    shard.apply(*map(shard.enqueue, range(1, 3000)))
    ((_, buckets),) = shard.machine[QueueMachine].save()["steps"]
    assert isinstance(buckets, incremental_encoding.Deferred)
    expected, captured = shard.machine.snapshot(), shard.machine.snapshot_pieces()
    shard.machine.apply(9, shard.now_ms, [*map(shard.enqueue, range(3000, 6000))])
    assert b"".join(captured) == expected


def test_stored_digest_is_stable():
    """A different digest would need a new feature level."""
    shard = StepShard()
    shard.is_queued(5)
    digest = bytes.fromhex("469c41790764fa6c")
    assert msgspec.msgpack.decode(shard.machine.snapshot())[-1] == [[1000, [digest]]]


FIELDS = st.sampled_from([[], [[1, 2]], None, True, 1.0, "1", -1, 0, 1, (1 << 63) - 1, 1 << 63])


@given(st.tuples(st.just([]) | FIELDS, FIELDS, FIELDS).map(list))
def test_fast_parser_agrees_with_full_parser(value):
    full = resend_of(value)
    assert first_attempt_step(value) == (full.step if full and not full.attempts else 0)
