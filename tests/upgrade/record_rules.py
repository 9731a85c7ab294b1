"""Records the log of a replay rule, and the checkpoint that the imported version makes of it.

    PYTHONPATH=CHECKOUT python tests/upgrade/record_rules.py RULE

Each function below is named after a rule in `broker.core.shard.rules`, and writes a log whose
result depends on that rule. CHECKOUT must have the commit that its decorator names.
"""

import lzma
import sys
from itertools import count
from pathlib import Path

import msgspec

from broker.config import Config
from broker.server.services import MACHINES
from broker.wire import commands as c
from broker.wire import queues, tasks
from broker.wire.base import FeaturesReach
from broker.wire.effects import Deliver
from broker.wire.settings import QueueSettings
from broker.wire.task_ends import EndState, TaskEnd, encode_end

try:
    from broker.core.shard.opening import new_machine
except ModuleNotFoundError:  # before 0.5.0
    from broker.shard.opening import new_machine

FOLDER = Path(__file__).with_name("rules")
QUEUE, CALLER, WORKER = 1, 7, 8
FINALIZES = {queues.ENDS_TASKS_LOGGED: True, queues.ENDS_REMOVED: True}
SCRIPTS = {}


class Recording(msgspec.Struct):
    commit: str
    constants: dict[str, int]  #: limits that were lowered, because they take millions of commands
    entries: list[bytes]
    checkpoint: bytes


def lower_constants(constants, set_attribute=setattr):
    for name, value in constants.items():
        for module in list(sys.modules.values()):
            if module.__name__.startswith("broker.services.") and name in vars(module):
                set_attribute(module, name, value)


def new_shard():
    return new_machine(Config(shards=2), MACHINES, 1)


def apply_entry(machine, entry):
    batch = c.Batch(entry)
    return machine.apply(machine.applied + 1, batch.now_ms, batch.commands())


def recorded_by(commit, level, **constants):
    def register(script):
        SCRIPTS[script.__name__] = script, commit, level, constants

    return register


class Log:
    def __init__(self, level):
        self.machine, self.entries, self.now_ms = new_shard(), [], 1_800_000_000_000
        self._seqs = count(1)
        self.add(FeaturesReach(level), c.EndsBegin())

    def add(self, *commands):
        """Append an entry, and return the IDs of the messages that it delivers."""
        self.now_ms += 1
        self.entries.append(c.encode_batch(self.now_ms, [c.encode(each) for each in commands]))
        effects = apply_entry(self.machine, self.entries[-1])
        return tuple(each.id for each in effects if isinstance(each, Deliver))

    def head(self, session=CALLER):
        seq = next(self._seqs)
        return session, seq, seq

    def create(self, queue=QUEUE, vhost="/", **settings):
        self.add(c.QueueCreate(queue, 0, None, QueueSettings(**settings), 0, vhost, f"q{queue}"))

    def subscription(self, session=WORKER, queue=QUEUE, window=1, arguments=FINALIZES):
        return c.Subscribe(*self.head(session), queue, queue, window, arguments=arguments)

    def message(self, options, queue=QUEUE, priority=0):
        return c.Enqueue(*self.head(), (queue,), "", "", priority, options, b"")

    def publish(self, options, queue=QUEUE):
        """Append a message, and return its ID."""
        self.add(self.message(options, queue))
        return c.command_id(self.machine.applied, 0)

    def settle(self, outcome, ids, ends=(), queue=QUEUE):
        return self.add(c.Settle(*self.head(WORKER), queue, int(outcome), ids, ends))

    def put(self, key, **fields):
        self.add(c.ResultPut(*self.head(), key * 15, 0, True, False, b"", **fields))

    def purge_tasks(self, *keys):
        """Remove new tasks, and return the command that keeps them for a worker."""
        ids = tuple(self.publish({"key": key}) for key in keys)
        self.add(c.Purge(*self.head(), QUEUE, f"operator {keys[0]}"))
        return c.EndsSort("/", f"q{QUEUE}", ids, (b"",) * len(ids), ids)


def run(task="pay", state=EndState.SUCCESS):
    return encode_end(TaskEnd(task, "id", state))


@recorded_by("ea1ab1a6", 13)
def limits_names_per_vhost(log):
    for queue, vhost, names in ((1, "/", range(1000)), (2, "other", ["pay"])):
        log.create(queue, vhost)
        log.add(log.subscription(queue=queue, window=1000))
        ids = log.add(*(log.message(None, queue) for _ in names))
        log.settle(c.Outcome.ACK, ids, tuple(run(str(name)) for name in names), queue)


@recorded_by("ea1ab1a6", 13)
def limits_workers_per_vhost(log):
    worker = {queues.WORKER_LOGGED: ["worker", "host", "1"]}
    for queue, vhost, sessions in ((1, "other", [10]), (2, "/", range(11, 1011))):
        log.create(queue, vhost)
        log.add(*(log.subscription(each, queue, arguments=worker) for each in sessions))
        log.add(*map(c.SessionDown, sessions))


@recorded_by("ea1ab1a6", 13)
def limits_deploys_per_vhost(log):
    log.add(tasks.DeployMark(*log.head(), "other", "first", "", 0))
    log.add(*(tasks.DeployMark(*log.head(), "/", str(n % 2), "", 0) for n in range(2000)))


@recorded_by("ea1ab1a6", 13)
def finalizes_oldest_removals(log):
    log.create()
    log.add(log.purge_tasks(1, 2, 3, 4), log.purge_tasks(5, 6, 7))
    assert len(log.add(log.subscription(window=2))) == 2


@recorded_by("ea1ab1a6", 13)
def failure_ends_revocation(log):
    log.create()
    log.publish({"key": 1})
    ids = log.add(log.subscription())
    log.add(c.Revoke(*log.head(), (1,)))
    log.settle(c.Outcome.DROP, ids, (run(state=EndState.FAILURE),))


@recorded_by("ea1ab1a6", 13)
def evicts_results(log):
    log.add(c.SetLimits({"results_per_shard_max": 3}))
    log.add(c.ResultIncrement(*log.head(), b"n" * 15, 1, 0))
    for key in (b"a", b"b", b"a"):
        log.put(key)
    log.put(b"c")


@recorded_by("ea1ab1a6", 13)
def finalizes_revoked_at_limit(log):
    log.create(delivery_limit=0)
    log.publish({"key": 1 | queues.AWAITED})
    ids = log.add(log.subscription())
    log.add(c.Revoke(*log.head(), (1,)))
    log.settle(c.Outcome.REQUEUE, ids)


@recorded_by("04f39e71", 31)
def remembers_lost_sessions(log):
    log.create()
    log.publish(None)
    log.add(c.SessionDown(CALLER))


@recorded_by("04f39e71", 31)
def remembers_lapsed_locks(log):
    log.add(c.LeaseOpen(*log.head(), 1, 1000))
    log.add(c.LockAcquire(*log.head(), 1, "/", "", "lock", 1, 0, 1, 0, 0, ""))
    log.add(c.LeaseExpire(CALLER, 1, 2))  # opening and acquiring have each renewed it


# 0.3.0 has neither `after` nor fences, but 0.4.0 logs them before its upgrade is finalized.
@recorded_by("84f6299b", 35)
def orders_result_writes(log):
    log.add(c.ResultPut(CALLER, 2, 1, b"a" * 15, 0, True, False, b"", after=1))


@recorded_by("84f6299b", 35)
def fences_results(log):
    log.put(b"a", fence_key=b"f" * 15, fence=8)
    log.put(b"a", fence_key=b"f" * 15, token=7)


@recorded_by("5bc3e2f3", 35)
def records_history_deletions(log):
    log.add(tasks.RunRecord(*log.head(), "/", "q", run()))
    log.add(tasks.HistoryTrim(0, is_off=True))
    log.add(tasks.RunRecord(*log.head(), "/", "q", run()))


@recorded_by("5bc3e2f3", 35)
def counts_newest_call(log):
    """In each queue, a call that was requeued shares a copy with another call."""

    from broker.wire.set_aside import CODE_VERSION  # not in the previews of 0.2.0

    def call(queue, key, delay_ms=0, priority=0):
        unique = [1, str(key), 0, 0, 0, key, True]
        options = {"key": key, "not_before_ms": log.now_ms + delay_ms, "raftmq-unique": unique}
        log.add(log.message(options, queue, priority))

    delivered, dead, revoked, declined, joined = range(1, 6)
    for queue in range(1, 6):
        log.create(queue, **({"dead_exchange": "dead", "ttl_ms": 9000} if queue == dead else {}))
        log.add(log.subscription(queue=queue, arguments=None))
        if queue != declined:
            call(queue, 10 * queue, 0 if queue == joined else 50)
        call(queue, 10 * queue + 1)
    log.now_ms += 50
    log.add(c.SessionDown(WORKER))
    log.add(log.subscription(WORKER + 1, delivered))
    log.add(c.Revoke(*log.head(), (10 * revoked,)))
    (id,) = log.add(log.subscription(WORKER + 2, declined, arguments={CODE_VERSION: 1}))
    log.add(c.Decline(*log.head(WORKER + 2), declined, id, log.machine.applied, "pay", 1, 60_000))
    log.add(c.SessionDown(WORKER + 2))
    call(declined, 99, priority=5)
    log.now_ms += 10_000
    log.add(c.Tick())


@recorded_by("84f6299b", 36)
def indexes_steps(log):
    log.create()
    for options in ({}, {}, {"ttl_ms": 9000}):
        log.publish({"key": 1, "raftmq-resend": [[], 5, 600_000], **options})


@recorded_by("84f6299b", 36)
def removes_revoked_members(log):
    log.create()
    log.add(log.subscription(), c.SessionDown(WORKER))
    log.publish({"key": 1 | queues.AWAITED})
    log.add(c.Revoke(*log.head(), (1,)))


@recorded_by("24efbae7", 37, UNSORTED_MAX=2, WAITING_MAX=1)
def keeps_all_removed(log):
    log.create()
    log.add(log.purge_tasks(1, 2))
    log.purge_tasks(3, 4)
    log.purge_tasks(5)
    log.publish({"key": 6})
    log.add(c.Revoke(*log.head(), (6,)))


@recorded_by("24efbae7", 37, MERGED_MAX=1)
def rejects_unmerged_duplicates(log):
    log.create()
    for key in (1, 2, 3):
        log.publish({"key": key, "dedup_id": "same", "dedup_task": str(key)})


@recorded_by("24efbae7", 37)
def marks_starts(log):
    log.create()
    log.publish({"key": 1})
    log.settle(6, log.add(log.subscription()))  # `Outcome.MARK`, which 0.5.0 rejects


def record(rule):
    script, commit, level, constants = SCRIPTS[rule]
    lower_constants(constants)
    script(log := Log(level))
    recording = Recording(commit, constants, log.entries, log.machine.snapshot())
    (FOLDER / f"{rule}.xz").write_bytes(lzma.compress(msgspec.msgpack.encode(recording)))


if __name__ == "__main__":
    record(*sys.argv[1:])
