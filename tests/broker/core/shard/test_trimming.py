"""Tests that the sweeper trims a removed task to what a worker needs to finalize it."""

import pytest

from broker import protocol as p
from broker.core.shard.garbage import Sweeper
from broker.core.shard.maintenance import Maintenance
from broker.core.shard.trimming import DISCARDED, SMALL_BYTES, Trimmer
from broker.services.queues.machine import QueueMachine
from broker.wire import commands as c
from tests.broker.core.shard.group import Group, config, drive

CALLBACKS = b'{"callbacks": null, "errbacks": [{"task": "alert"}], "chain": null, "chord": null}'
LARGE = b'[["%b"], {"a": 1}, %b]' % (b"x" * 50_000, CALLBACKS)
TRIMMED = b"[null, null, %b]" % CALLBACKS
JSON, PICKLE = "application/json", "application/x-python-serialize"
HEADERS = {"task": "shop.pay", "id": "1"}


def enqueue(body, content_type=JSON, queues=(1,), seq=1, **options):
    payload = p.encode_content(p.Content({"content_type": content_type}, HEADERS, body))
    return c.Enqueue(7, seq, 0, queues, "", "q", 0, {"key": seq, **options}, payload)


class Tasks(Group):
    """Shard with the queues "q" and "other", and a sweeper."""

    def __init__(self, budget_bytes=20_000):
        super().__init__()
        names = enumerate(("q", "other"), 1)
        self.entry(c.EndsBegin(), *(c.QueueCreate(n, 0, None, vhost="/", name=s) for n, s in names))
        self.sweeper = Sweeper(self.shard, entries_max=100, log_bytes_max=budget_bytes)

    def send(self, *bodies, **options):
        commands = [enqueue(body, seq=self.next_seq(), **options) for body in bodies]
        index = self.entry(*commands)
        return tuple(c.command_id(index, offset) for offset in range(len(bodies)))

    def next_seq(self):
        self.seq += 1
        return self.seq

    def purge(self, ids, queue=1, name="q"):
        self.entry(c.Purge(7, self.next_seq(), 0, queue))
        self.entry(c.EndsSort("/", name, ids, (b"",) * len(ids), ids, len(ids) * len(LARGE)))

    def stored(self, ids):
        """Run maintenance, then return the bodies stored for `ids`."""
        self.entry(c.Tick())
        self.compact()
        self.sweeper.scan_newly_compacted()
        self.sweep(self.sweeper)
        self.sweeper.check_garbage_threshold()
        self.sweep(self.sweeper)
        self.shard._batches.clear()
        contents = [p.decode_content(self.shard.message(id).payload) for id in ids]
        assert all(each.headers == HEADERS for each in contents)
        return [each.body for each in contents]


@pytest.mark.parametrize("is_old", [False, True])
def test_purged_task_keeps_its_callbacks_but_not_its_arguments(is_old):
    tasks, small = Tasks(), b"[[1], {}, %b]" % CALLBACKS
    # The purge then removes only a small share of all messages.
    tasks.send(*[small] * 100, queues=(2,))
    ids = tasks.send(LARGE, small)
    if is_old:
        assert tasks.stored(ids) == [LARGE, small]
    tasks.purge(ids)
    assert tasks.stored(ids) == [TRIMMED, small]
    assert tasks.bodies() == list(ids)


def test_task_copied_out_of_its_entry_is_trimmed():
    tasks = Tasks()
    index = tasks.entry(enqueue(LARGE), enqueue(LARGE * 3, queues=(2,), seq=2))
    tasks.seq, ids = 2, (c.command_id(index, 0),)
    tasks.entry(c.Purge(7, tasks.next_seq(), 0, 2))
    tasks.entry(c.EndsSort("/", "other", (ids[0] + 1,), (b"",), ()))
    assert tasks.stored(ids) == [LARGE] and tasks.bodies() == list(ids)
    tasks.purge(ids)
    drive(tasks, Maintenance(config(), {1: tasks.shard}), 10_000, 5)
    assert p.decode_content(tasks.shard.message(ids[0]).payload).body == TRIMMED


@pytest.mark.parametrize(("content_type", "copied"), [(JSON, 30), (PICKLE, 0)])
def test_removed_tasks_are_copied_out_only_if_trimming_saves_pages(content_type, copied):
    tasks = Tasks(budget_bytes=1 << 20)
    body = b'[["%b"], {}, %b]' % (b"x" * 6200, CALLBACKS)
    ids = tasks.send(*[body] * 30, content_type=content_type)
    tasks.purge(ids)
    assert tasks.stored(ids) == [TRIMMED if copied else body] * 30
    assert len(tasks.bodies()) == copied


def test_message_is_not_trimmed_while_in_another_queue():
    tasks = Tasks()
    ids = tasks.send(LARGE, queues=(1, 2))
    tasks.purge(ids)
    assert tasks.stored(ids) == [LARGE]
    tasks.purge(ids, 2, "other")
    assert tasks.stored(ids) == [TRIMMED]


def test_merged_call_is_not_trimmed():
    tasks = Tasks()
    tasks.send(LARGE, dedup_id="same", dedup_task="first")
    ids = tasks.send(LARGE, dedup_id="same", dedup_task="second")
    tasks.entry(c.EndsSort("/", "q", ids, (b"",), ids, len(LARGE)), c.EndsWake("/", "q", ids))
    assert list(
        tasks.shard.machine[QueueMachine].view.pending_finalizations["/", "q"].waiting
    ) == list(ids)
    assert tasks.stored(ids) == [LARGE]


def test_opaque_bodies_stay_within_budget_across_sweeps():
    tasks = Tasks(budget_bytes=int(2.5 * len(LARGE)))
    ids = tasks.send(*[LARGE] * 4, content_type=PICKLE)
    tasks.purge(ids)
    for _ in range(3):
        assert tasks.stored(ids) == [LARGE, LARGE, DISCARDED, DISCARDED]
        tasks.sweeper.start_full_scan()


def test_finalized_tasks_no_longer_count_toward_size_budget():
    tasks = Tasks(budget_bytes=int(1.5 * len(LARGE)))
    for _ in range(2):
        ids = tasks.send(LARGE, content_type=PICKLE)
        tasks.purge(ids)
        assert tasks.stored(ids) == [LARGE]
        tasks.entry(c.EndsForget("/", "q", 1 << 50))
        tasks.stored(())
        assert tasks.bodies() == []


@pytest.mark.parametrize("extra", [0, 1])
def test_small_command_is_kept_unchanged(extra):
    overhead = len(c.encode(enqueue(bytes(1000)))) - 1000
    command = c.encode(enqueue(bytes(SMALL_BYTES - overhead + extra)))
    assert len(command) == SMALL_BYTES + extra
    assert (Trimmer(0).trim(1, command) == command) is (extra == 0)
