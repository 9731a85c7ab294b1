"""Tests that each run is recorded once on every replica, within the history's limits."""

import random

import msgspec
import pytest

from broker import protocol as p
from broker.errors import Refused
from broker.services.history import maintenance, statistics, workers
from broker.services.history.machine import TaskMachine
from broker.wire.commands import Outcome
from broker.wire.task_ends import EndState, encode_end
from broker.wire.tasks import COARSE_MS, DAY_MS, FINE_MS, OTHER_TASKS, TaskFilter
from tests.broker.services.history.support import assert_replicas_agree, ids, noise
from tests.broker.services.history.task_cluster import HOUR_MS, TaskCluster, end


def test_run_is_recorded_once_and_only_by_holder_of_delivery() -> None:
    cluster = TaskCluster()
    ann, bob = cluster.worker(), cluster.worker("n2", queues=())
    got = ann.get(2)
    bob.settle(got, ends=[end(id="not his"), end(id="not his")])
    ann.settle([got[0], got[0], got[1]], ends=[end(id="a"), end(id="a"), end(id="b")])
    ann.settle(got, ends=[end(id="again"), end(id="again")])
    assert ids(ann) == ["b", "a"]
    assert ann.tasks.numbers(cluster.unix_ms - 1000).total.runs == 2
    assert_replicas_agree(cluster)


def test_invalid_run_record_does_not_block_acknowledgment() -> None:
    ann = TaskCluster().worker()
    too_long = encode_end(end(id="x" * 256))
    ann.settle(ann.get(4), ends=[b"\xc1", too_long, b"", end(id="a"), end(id="one too many")])
    assert ids(ann) == ["a"]
    assert ann.call(lambda seq: p.Browse(seq, "q", "checked_out"))["messages"] == []


@pytest.mark.parametrize("queue", ["q", "undeclared"])
def test_run_recorded_without_message_counts_once(queue: str) -> None:
    cluster = TaskCluster()
    ann = cluster.worker("n2")
    record = p.RecordRun(ann.next(), queue, encode_end(end(state=EndState.FAILURE, id="body")))
    ann.send(record)
    ann.send(record)  # resent, as after a reconnect
    cluster.settle()
    assert [(run.task_id, run.queue) for run in ann.tasks.runs()] == [("body", queue)]
    assert ann.tasks.numbers(cluster.unix_ms - 1000).total.runs == 1
    with pytest.raises(Refused, match="not a valid run record"):
        ann.call(lambda seq: p.RecordRun(seq, queue, b"\xc1"))
    assert_replicas_agree(cluster)


def test_node_restarted_while_another_is_down_still_records_runs() -> None:
    cluster = TaskCluster()
    cluster.worker(queues=("other",))
    del cluster.engines["n3"]
    cluster.start("n2")
    cluster.run(100)
    bob = cluster.worker("n2")
    (got,) = bob.get(1)
    assert got.may_begin
    bob.settle([got], ends=[end(id="a")])
    assert ids(bob) == ["a"]


@pytest.mark.slow
def test_history_and_statistics_survive_failover_and_checkpoints(monkeypatch) -> None:
    monkeypatch.setattr(maintenance, "PAGE_BYTES", 300)
    cluster = TaskCluster(replay_commands_max=200, log_bytes_max=20_000)
    began_ms, sent = cluster.unix_ms, []
    for round in range(6):
        ann = cluster.worker(f"n{round % 3 + 1}")
        ends = [end(f"t{n % 5}", id=f"{round}-{n}", ran_us=n) for n in range(700)]
        ann.run(ends)
        sent += [each.task_id for each in ends]
        ann.send(p.Goodbye())
        cluster.advance_clock(COARSE_MS)
        cluster.run(25)
        cluster.start(cluster.leader_of(1))
        cluster.run(100)
    machine = cluster.machine()
    assert len(machine.history.ids) == 8 and machine.numbers.fine.pages
    assert cluster.leader_replica(1).storage.first_index() > machine.history.ids[0] >> 20
    ann = cluster.worker()
    assert ids(ann) == sent[::-1]
    counted = ann.tasks.numbers(began_ms, step_ms=COARSE_MS)
    assert [step.runs for step in counted.steps] == [700] * 6
    assert {each.task: each.runs for each in counted.tasks} == {f"t{n}": 840 for n in range(5)}
    assert (
        sum(each.states["success"] for each in cluster.engines["n1"].status().tasks[1].tasks)
        == 4200
    )
    assert_replicas_agree(cluster)


def test_run_time_percentiles_never_exceed_total(monkeypatch) -> None:
    cluster = TaskCluster(hours_ago=0)
    monkeypatch.setattr("time.time", lambda: cluster.unix_ms / 1000)
    ann = cluster.worker()
    ann.run([end(ran_us=270_000_000), end(ran_us=1), end("mail", ran_us=330_000_000)])
    pay, mail = ann.tasks.numbers().tasks
    assert pay.ran_p95_s == pay.ran_total_s
    assert (mail.ran_median_s, mail.ran_p95_s, mail.ran_total_s) == (330, 330, 330)


def test_statistics_include_counts_percentiles_and_last_failure(monkeypatch) -> None:
    cluster = TaskCluster(hours_ago=0)
    monkeypatch.setattr("time.time", lambda: cluster.unix_ms / 1000)
    ann = cluster.worker()
    ann.run([end(ran_us=1000 * n, waited_ms=10 * n) for n in range(1, 101)])
    cluster.advance_clock(FINE_MS)
    failure = end(state=EndState.FAILURE, id="f", error="KeyError", message="'currency'")
    ann.run([failure, end(state=EndState.RETRY), end("mail", EndState.LOST)])
    pay, mail = ann.tasks.numbers().tasks
    assert (pay.runs, pay.failed, mail.failed) == (102, 1, 1)
    assert pay.states == {"success": 100, "failure": 1, "retry": 1}
    assert pay.ran_median_s == pytest.approx(0.05, rel=0.125)
    assert pay.waited_p95_s == pytest.approx(0.95, rel=0.125)
    assert (pay.ran_total_s, mail.ran_median_s) == (5.05, None)
    assert [step[1:] for step in pay.steps] == [(100, 0), (2, 1)]
    assert (pay.last_failure.task_id, pay.last_failure.error) == ("f", "KeyError")
    assert [each.task for each in ann.tasks.numbers(task="pay").tasks] == ["shop.pay"]
    cluster.advance_clock(2 * HOUR_MS)
    assert ann.tasks.numbers().total.runs == 0
    assert ann.tasks.numbers(cluster.unix_ms - DAY_MS).total.runs == 103
    cluster.advance_clock(7 * DAY_MS)
    assert ann.tasks.numbers(0).total.runs == 0


def test_task_names_beyond_limit_are_counted_together(monkeypatch) -> None:
    monkeypatch.setattr(statistics, "NAMES_MAX", 2)
    cluster = TaskCluster()
    ann = cluster.worker()
    ann.run([end(name) for name in "abcda"])
    counted = ann.tasks.numbers(cluster.unix_ms - 1000)
    assert {each.task: each.runs for each in counted.tasks} == {"a": 2, "b": 1, OTHER_TASKS: 2}


def test_task_data_is_isolated_by_virtual_host() -> None:
    cluster = TaskCluster()
    ann, bob = cluster.worker(), cluster.worker(vhost="shop")
    ann.run([end(state=EndState.FAILURE, id="a")] * 600)
    ann.tasks.mark_deploy("1.0")
    ann.send(p.Goodbye())
    cluster.run(30)
    assert ids(bob) == bob.tasks.failures() == bob.tasks.deploys() == bob.tasks.gone_workers() == []
    assert bob.tasks.numbers(cluster.unix_ms - HOUR_MS).tasks == []


@pytest.mark.slow
def test_oversized_history_evicts_oldest_blocks_across_shards() -> None:
    cluster, chance = TaskCluster(shards=3), random.Random(1)
    ann = cluster.worker(queues=("q", "q1", "q2", "q3"))
    apart = {ann.get(1, queue)[0].shard: queue for queue in ("q", "q1", "q2", "q3")}
    assert len(apart) == 2
    for queue in apart.values():
        for part in range(4):
            ann.run([noise(chance, f"{queue}-{part}-{n}") for n in range(400)], queue)
            cluster.advance_clock(1000)
    before = ann.tasks.size()
    assert before.tasks == 3200 and before.bytes > 3 << 19
    ann.tasks.keep(bytes_max=1 << 20)
    cluster.run(50)
    assert (
        0.7 * (1 << 20) < sum(cluster.machine(n).history.bytes_since(0) for n in apart) <= 1 << 20
    )
    old, new = (len(ids(ann, queue=queue)) for queue in apart.values())
    assert old < 800 and new == 1600
    assert_replicas_agree(cluster)


def test_expired_history_is_removed_from_memory_and_disk() -> None:
    cluster, chance = TaskCluster(replay_commands_max=100), random.Random(1)
    ann = cluster.worker()
    ann.run([noise(chance, str(n)) for n in range(300)])
    cluster.run(60)
    blocks = list(cluster.machine().history.ids)
    assert (
        all(cluster.leader_replica(1).read_encoded_command(id) for id in blocks)
        and len(blocks) == 3
    )
    ann.tasks.keep(keep_ms=DAY_MS)
    cluster.advance_clock(DAY_MS + 1000)
    assert ids(ann) == []
    cluster.advance_clock(2 * HOUR_MS)
    cluster.run(30)
    ann.run([end()] * 200)
    cluster.run(100)
    assert ann.tasks.size().tasks == 200
    for engine in cluster.engines.values():
        engine.shards[1]._batches.clear()
        assert not any(engine.shards[1].read_encoded_command(id) for id in blocks)


def test_runs_are_counted_while_history_is_disabled() -> None:
    cluster = TaskCluster()
    ann = cluster.worker()
    ann.run([end(id="before")])
    ann.tasks.keep(keep_ms=0)
    cluster.run(25)
    ann.run([end(id="off")])
    assert (ann.tasks.size().tasks, ann.tasks.numbers(cluster.unix_ms - 60_000).total.runs) == (
        0,
        2,
    )
    ann.tasks.keep(keep_ms=DAY_MS)
    cluster.run(2)
    ann.run([end(id="on")])
    assert ids(ann) == ["on"]


def test_trim_based_on_stale_limits_deletes_nothing() -> None:
    cluster = TaskCluster()
    ann = cluster.worker()
    ann.run([end(id="a")])
    ann.tasks.keep(keep_ms=30 * DAY_MS)
    cluster.run(25)
    cluster.leader_replica(1).submit(maintenance.HistoryTrim(100, limits_index=0))
    cluster.run(2)
    assert ids(ann) == ["a"]


def test_killed_worker_is_listed_with_its_requeued_and_lost_tasks() -> None:
    cluster = TaskCluster()
    ann = cluster.worker("n2", "w1@web1")
    got = ann.get(5)
    ann.settle(got[:2], Outcome.BEGUN)
    ann.call(lambda seq: p.Cancel(seq, 1, 1))  # as at the start of a warm shutdown
    cluster.lose("n2", ann.identity)
    bob = cluster.worker("n1", "w2@web2")
    cluster.run_until(lambda: len(bob.deliveries()) == 5)
    (gone,) = bob.tasks.gone_workers()
    assert (gone.worker, gone.host, gone.pid, gone.goodbye) == ("w1@web1", "web1", "4711", False)
    assert (gone.returned, gone.lost, [each.task_id for each in gone.tasks]) == (3, 2, ["", ""])
    assert_replicas_agree(cluster)
    bob.settle(bob.deliveries()[:2], ends=[end(state=EndState.LOST, id="a"), end(id="had ended")])
    cluster.start(cluster.leader_of(1))
    cluster.run(100)
    cyd = cluster.worker(queues=())
    (gone,) = [each for each in cyd.tasks.gone_workers() if each.worker == "w1@web1"]
    assert (gone.lost, [(each.task, each.task_id) for each in gone.tasks]) == (
        1,
        [("shop.pay", "a")],
    )
    assert ids(cyd, worker="w1@web1", states=(EndState.LOST,)) == ["a"]
    cluster.advance_clock(DAY_MS + 60_000)
    assert "w1@web1" not in [each.worker for each in cyd.tasks.gone_workers()]


def test_poison_task_is_listed_for_each_worker_it_crashed() -> None:
    cluster = TaskCluster()
    ann = cluster.worker(name="w1")
    (poison,) = ann.get(1)
    bob = cluster.worker(name="w2")
    cluster.lose("n1", ann.identity)
    cluster.run_until(bob.deliveries)
    cyd = cluster.worker(name="w3")
    cluster.lose("n1", bob.identity)
    cluster.run_until(cyd.deliveries)
    assert_replicas_agree(cluster)
    cyd.settle([poison], ends=[end("resize", id="a")])
    named = [(each.worker, [t.task for t in each.went_back]) for each in cyd.tasks.gone_workers()]
    assert named == [("w2", ["resize"]), ("w1", ["resize"])]
    assert_replicas_agree(cluster)


def test_cleanly_stopped_workers_do_not_evict_killed_worker_record(monkeypatch) -> None:
    monkeypatch.setattr(workers, "GONE_MAX", 3)
    cluster = TaskCluster()
    cluster.lose("n1", cluster.worker(name="killed").identity)
    cluster.run_until(lambda: bool(cluster.machine().workers.gone))
    for number in range(4):
        cluster.worker(name=f"w{number}").send(p.Goodbye())
        cluster.run(2)
    gone = cluster.worker().tasks.gone_workers()
    assert [(each.worker, each.goodbye) for each in gone] == [
        ("w3", True),
        ("w2", True),
        ("killed", False),
    ]


def test_repeated_deploy_marker_is_deduplicated() -> None:
    cluster = TaskCluster()
    tasks = cluster.worker().tasks
    first = tasks.mark_deploy("3f2a1c", note="fix")
    cluster.advance_clock(5000)
    assert tasks.mark_deploy("3f2a1c") == first
    tasks.mark_deploy("9e9e9e")
    tasks.mark_deploy("3f2a1c")
    tasks.mark_deploy("long ago", at_ms=first - DAY_MS)
    assert [each.name for each in tasks.deploys()] == ["3f2a1c", "9e9e9e", "3f2a1c", "long ago"]
    assert len(cluster.engines["n3"].shards[0].machine[TaskMachine].deploys) == 4


@pytest.mark.parametrize(
    ("call", "text"),
    [
        (lambda tasks: tasks.mark_deploy(" "), "deploy name must not be empty"),
        (lambda tasks: tasks.mark_deploy("x" * 256), "name has 256 characters"),
        (lambda tasks: tasks.mark_deploy("x", at_ms=1 << 50), "in the future"),
        (lambda tasks: tasks.keep(bytes_max=1000), "bytes_max 1000 is not between"),
        (lambda tasks: tasks.history(limit=0), "limit 0 is not between"),
        (lambda tasks: tasks.history(after=(1, 2, 3)), "`after` must be the `next`"),
        (lambda tasks: tasks.history(TaskFilter(since_ms=-1)), "since_ms -1 is not between"),
        (lambda tasks: tasks.history(TaskFilter(text="x" * 501)), "text has 501 characters"),
    ],
)
def test_invalid_argument_is_named_in_error(call, text: str) -> None:
    with pytest.raises(Refused, match=text):
        call(TaskCluster().worker().tasks)


def test_run_record_allows_unknown_fields_unless_deeply_nested() -> None:
    """The decoder's depth limit depends on its caller, so a search or one replica could fail."""

    def with_field(id: str, field: bytes) -> bytes:
        fields = [*msgspec.msgpack.decode(encode_end(end(id=id))), msgspec.Raw(field)]
        return msgspec.msgpack.encode(fields)

    cluster = TaskCluster()
    ann = cluster.worker()
    deep = [with_field("deep", b"\x91" * levels + b"\x00") for levels in range(600, 1000)]
    ann.settle(ann.get(401), ends=[*deep, with_field("later", msgspec.msgpack.encode("x" * 255))])
    assert ids(ann) == ["later"]
    assert_replicas_agree(cluster)


def test_history_limits_lost_in_recovery_no_longer_apply() -> None:
    """The shard had adopted limits from an entry of shard 0 that no surviving disk contains."""
    cluster = TaskCluster()
    ann = cluster.worker()
    lost = cluster.leader_replica(0).applied + 1
    cluster.leader_replica(1).submit(maintenance.HistoryTrim(0, is_off=True, limits_index=lost))
    ann.tasks.mark_deploy("takes the index of that entry")
    cluster.run(45)
    ann.run([end(id="a")])
    assert ids(ann) == ["a"]
    cluster.advance_clock(8 * DAY_MS)
    cluster.run(25)
    assert ann.tasks.size().tasks == 0


def test_filter_with_too_many_states_is_rejected() -> None:
    tasks = TaskCluster().worker().tasks
    with pytest.raises(Refused, match="states has 1000 entries"):
        tasks.history(TaskFilter(states=(EndState.LOST,) * 1000))
