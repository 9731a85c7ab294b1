"""Tests for the health checks that report failing or slow tasks and lost workers."""

from uuid import NAMESPACE_OID, uuid4, uuid5

import pytest
from msgspec.structs import replace

from broker import protocol as p
from broker.health import DoctorMeasurements, run_health_checks
from broker.health.task_checks import failing_tasks, filter_by_vhosts
from broker.services.history.blocks import decode_summary
from broker.services.history.metrics import task_families
from broker.services.history.summaries import block_of
from broker.wire.commands import Outcome
from broker.wire.erasure import EraseRuns
from broker.wire.queues import LOST_TASKS
from broker.wire.task_ends import EndState
from broker.wire.tasks import DAY_MS, FINE_MS, TaskFilter
from tests.broker.services.history.task_cluster import HOUR_MS, TaskCluster, Worker, end

OF_TASKS = ("RaftMQTasksFail", "RaftMQTasksSlower", "RaftMQTasksLost", "RaftMQWorkerDied")
OF_TASKS += ("RaftMQTaskCrashLoop", "RaftMQTaskRetryStorm")
FAILURE = end(state=EndState.FAILURE, error="KeyError", message="'currency'\nand more")


def found(cluster: TaskCluster, node: str = "n3"):
    cluster.run(20)  # until the followers learn of the commit
    return [
        each for each in run_health_checks(cluster.engines[node].status()) if each.name in OF_TASKS
    ]


def texts(cluster: TaskCluster) -> list[str]:
    return [each.text for each in found(cluster)]


def metric(cluster: TaskCluster, name: str, **labels: str) -> list[float]:
    """Return the values of the matching metric series from all nodes."""
    return [
        sample.value
        for engine in cluster.engines.values()
        for family in task_families(engine.status())
        for sample in family.samples
        if sample.name == name and labels.items() <= sample.labels.items()
    ]


def work(cluster: TaskCluster, worker, slices: int, ends) -> None:
    for _ in range(slices):
        worker.run(ends)
        cluster.advance_clock(FINE_MS)


@pytest.mark.slow
def test_failures_after_deploy_are_reported_immediately_until_fixed() -> None:
    cluster = TaskCluster()
    ann = cluster.worker()
    work(cluster, ann, 20, [end()] * 99 + [FAILURE])
    assert texts(cluster) == [] and metric(cluster, "raftmq_task_failing_ratio") == [0]
    deployed_ms = ann.tasks.mark_deploy("3f2a1c")
    ann.run([end()] * 14 + [FAILURE] * 11 + [end("mail")])
    sentence = "shop.pay has been failing since deploy 3f2a1c (44% of runs): KeyError: 'currency'."
    (finding,) = found(cluster)
    assert finding.text == sentence
    assert deployed_ms - FINE_MS < int(finding.about.pop("since")) <= deployed_ms
    assert finding.about == {"vhost": "/", "task": "shop.pay", "state": "failed"}
    assert metric(cluster, "raftmq_task_failing_ratio", task="shop.pay") == [0.44]
    work(cluster, ann, 108, [end()] * 14 + [FAILURE] * 11)
    ann.send(p.Goodbye())
    cluster.run(2)
    cluster.start(cluster.leader_of(1))
    cluster.run(100)
    assert texts(cluster) == [sentence]
    assert metric(cluster, "raftmq_task_runs_total", task="shop.pay", state="failure") == [1219]
    assert metric(cluster, "raftmq_deploy_timestamp_seconds") == [deployed_ms / 1000]
    cluster.advance_clock(FINE_MS)
    work(cluster, cluster.worker(), 2, [end()] * 25)
    assert texts(cluster) == []


def test_failure_report_says_how_long_task_has_failed_if_no_deploy_is_recent() -> None:
    cluster = TaskCluster()
    ann = cluster.worker(vhost="shop")
    ann.tasks.mark_deploy("long ago", at_ms=cluster.unix_ms - HOUR_MS)
    work(cluster, ann, 18, [end(), FAILURE])
    failing = "shop.pay in virtual host 'shop' has been failing for 3m (50% of runs)"
    assert texts(cluster) == [f"{failing}: KeyError: 'currency'."]
    hidden = filter_by_vhosts(cluster.engines["n1"].status().tasks, frozenset({"/"}))
    assert not any(shard.tasks or shard.deploys for shard in hidden.values())


def test_shortened_error_keeps_its_ellipsis() -> None:
    cluster = TaskCluster()
    failure = end(state=EndState.FAILURE, error="KeyError", message="word " * 50)
    work(cluster, cluster.worker(), 18, [end(), failure])
    (text,) = texts(cluster)
    assert text.endswith(" ...")


def test_infrequent_task_is_reported_after_three_failures() -> None:
    cluster = TaskCluster()
    ann = cluster.worker()
    for _ in range(3):
        assert texts(cluster) == []
        ann.run([FAILURE])
        cluster.advance_clock(HOUR_MS)
    assert texts(cluster) == [
        "The last 3 runs of shop.pay failed, starting 3h ago: KeyError: 'currency'."
    ]
    cluster.advance_clock(DAY_MS)
    assert texts(cluster) == []


def test_retries_do_not_count_as_failures() -> None:
    cluster = TaskCluster()
    work(cluster, cluster.worker(), 3, [end(state=EndState.RETRY)] * 20 + [end()])
    assert texts(cluster) == []


def test_task_slowdown_is_reported() -> None:
    cluster = TaskCluster()
    ann = cluster.worker()
    ann.run([end(ran_us=400_000)] * 30 + [end("quick", ran_us=1000)] * 30)
    cluster.advance_clock(HOUR_MS)
    ann.run([end(ran_us=4_000_000)] * 30 + [end("quick", ran_us=100_000)] * 30)
    assert texts(cluster) == ["shop.pay has averaged 4s recently, up from the usual 400ms."]
    assert sorted(metric(cluster, "raftmq_task_slowdown_ratio")) == [0, 10]
    cluster.advance_clock(10 * 60_000)
    assert texts(cluster) == []


@pytest.mark.slow
def test_lost_workers_are_reported_for_one_hour_even_after_restarts() -> None:
    cluster = TaskCluster()
    ann, bob = cluster.worker("n1", "w1@web1"), cluster.worker("n1", "w2@web2", queues=("other",))
    ann.settle(ann.get(12), Outcome.BEGUN)
    bob.get(3, "other")
    cluster.worker(name="w3@web3", queues=("third",)).send(p.Goodbye())
    for each in (ann, bob):
        cluster.lose("n1", each.identity)
    cluster.run_until(lambda: len(cluster.machine().workers.gone) == 3)
    for node in ("n1", "n2", "n3"):
        cluster.start(node)
    cluster.run(100)
    assert texts(cluster) == [
        (
            "12 running tasks were lost with worker w1@web1 in the last hour. Start a worker for "
            "queue 'q', where tasks wait to be finalized."
        ),
        "Worker w2@web2 disconnected unexpectedly in the last hour; 3 tasks were requeued.",
    ]
    status = cluster.engines["n3"].status()
    kept = [replace(each, name=LOST_TASKS) for each in status.queues if each.unfinalized]
    checks = run_health_checks(replace(status, queues=kept))
    (lost,) = (each.text for each in checks if each.name == "RaftMQTasksLost")
    assert kept and "Start a worker" not in lost
    assert metric(cluster, "raftmq_worker_gone") == [1, 1]
    cluster.advance_clock(HOUR_MS)
    assert texts(cluster) == []


def test_node_without_replica_reports_task_failures_from_peers() -> None:
    cluster = TaskCluster(nodes=("n1", "n2", "n3", "n4", "n5"))
    cluster.worker().run([FAILURE] * 5)
    name, far = next((n, each) for n, each in cluster.engines.items() if 1 not in each.shards)
    assert found(cluster, name) == []
    gathered = []
    far.gather("status", gathered.append)
    cluster.run(2)
    nodes = {name: each.status() for name, each in cluster.engines.items()}
    for seen in (
        run_health_checks(gathered[0].status()),
        run_health_checks(far.status(), {}, DoctorMeasurements(nodes)),
    ):
        assert "shop.pay has been failing" in seen[0].text and "(100% of runs)" in seen[0].text


@pytest.mark.slow
def test_crash_loop_is_reported_until_it_stops() -> None:
    cluster, crash = TaskCluster(), end(state=EndState.RETRY, error="WorkerLostError")
    ann = cluster.worker()
    ann.run([crash] * 4)
    assert texts(cluster) == []
    ann.run([crash])
    assert texts(cluster) == ["shop.pay has crashed 5 times in the last 5 minutes."]
    assert metric(cluster, "raftmq_task_recent_crashes") == [5]
    work(cluster, ann, 37, [end()])
    assert texts(cluster) == []


def test_retry_storm_is_reported_only_if_retries_far_outnumber_finished_runs() -> None:
    cluster, retry = TaskCluster(), end(state=EndState.RETRY, error="TimeoutError")
    ann = cluster.worker()
    ann.run([retry] * 99)
    assert texts(cluster) == []
    ann.run([retry] + [end()] * 33)
    assert texts(cluster) == ["shop.pay was retried 100 times in the last 5 minutes."]
    assert metric(cluster, "raftmq_task_recent_retries") == [100]
    ann.run([end()])
    assert texts(cluster) == []


def test_failure_report_names_most_frequent_cause_until_it_is_erased() -> None:
    cluster = TaskCluster()
    ann = cluster.worker()
    unique = [end(state=EndState.FAILURE, error="OSError", message="x" * n) for n in range(1, 41)]
    missing = [end(state=EndState.FAILURE, error="KeyError", message=f"id {n}") for n in range(9)]
    ann.run([*unique[:-1], *missing, unique[-1]])
    assert texts(cluster)[0].endswith("runs): KeyError: id #.")
    (announced,) = failing_tasks(cluster.engines["n1"].status().tasks, for_webhook=True)
    assert announced.text.endswith("runs): KeyError.")
    ann.call(lambda seq: EraseRuns(seq, runs=((1, 40),), errors=()))
    assert "KeyError" not in texts(cluster)[0]


def test_successful_reruns_clear_failure_report_until_next_failure() -> None:
    cluster = TaskCluster()
    ann = cluster.worker()
    rerun = end(id=str(uuid5(NAMESPACE_OID, "")), parent_id="failed")
    failure = end(state=EndState.FAILURE, id="failed", error="KeyError")
    # Neither an ID that the application derived nor a child of the failed task marks a rerun.
    others = [end(id=rerun.task_id, parent_id="other"), end(id=str(uuid4()), parent_id="failed")]
    ann.run([end()] * 25 + [failure] * 11 + others * 5)
    ann.run([rerun] * 4)
    assert len(texts(cluster)) == 1
    ann.run([rerun])
    assert texts(cluster) == [] and metric(cluster, "raftmq_task_failing_ratio") == [0]
    ann.run([FAILURE])
    assert len(texts(cluster)) == 1


@pytest.mark.parametrize(("succeeded", "needed"), [(0, 5), (10, 10)])
def test_higher_failure_rate_needs_fewer_successes_to_clear(succeeded: int, needed: int) -> None:
    cluster = TaskCluster()
    ann = cluster.worker()
    work(cluster, ann, 1, [end()] * succeeded + [FAILURE] * 10)
    ann.run([end()] * (needed - 1))
    assert len(texts(cluster)) == 1
    ann.run([end()])
    assert texts(cluster) == []


def test_successes_needed_to_clear_follow_recent_failure_rate() -> None:
    cluster = TaskCluster()
    ann = cluster.worker()
    work(cluster, ann, 1, [FAILURE] * 200)
    for _ in range(7):  # a partial fix
        cluster.advance_clock(60_000)
        ann.run([end()] * 3 + [FAILURE])
    cluster.advance_clock(FINE_MS)
    ann.run([end()] * 19)
    assert len(texts(cluster)) == 1
    ann.run([end()])
    assert texts(cluster) == []


def test_process_crashes_with_early_acknowledgement_are_a_crash_loop() -> None:
    cluster = TaskCluster()
    ann = cluster.worker()
    ann.run([end(state=EndState.LOST, error="WorkerLostError", message="Its worker is gone.")] * 5)
    assert metric(cluster, "raftmq_task_recent_crashes") == [0]
    message = "Worker exited prematurely: signal 9 (SIGKILL) Job: 375."
    ann.run([end(state=EndState.LOST, error="WorkerLostError", message=message)] * 5)
    assert texts(cluster) == ["shop.pay has crashed 5 times in the last 5 minutes."]


def test_failure_warning_omits_job_number_of_dead_process() -> None:
    cluster = TaskCluster()
    message = "Worker exited prematurely: signal 9 (SIGKILL) Job: 375."
    cluster.worker().run([end(state=EndState.LOST, error="WorkerLostError", message=message)] * 3)
    (text,) = texts(cluster)
    assert text.endswith(": WorkerLostError: Worker exited prematurely: signal 9 (SIGKILL).")


@pytest.mark.slow
def test_worker_crashes_are_attributed_to_task_that_had_started() -> None:
    cluster = TaskCluster()
    ann = cluster.worker()
    ann.run([end("mail")])
    poison, _prefetched = ann.get(2)
    for number in (1, 2, 3):
        assert not any(metric(cluster, "raftmq_task_recent_crashes"))
        cluster.lose("n1", ann.identity)
        cluster.run_until(lambda number=number: len(cluster.machine().workers.gone) == number)
        ann = cluster.worker()
        cluster.run_until(ann.deliveries)
        if number == 2:  # only the crash of a redelivery is reported
            crash = end(state=EndState.RETRY, error="WorkerLostError")
            ann.tasks.record("q", crash, message=poison.id)
    loops = [each for each in found(cluster) if each.name == "RaftMQTaskCrashLoop"]
    assert [each.text for each in loops] == [
        "shop.pay may be crashing workers: 3 were lost with it in the last hour."
    ]
    assert metric(cluster, "raftmq_task_recent_crashes", task="shop.pay") == [3]
    cluster.advance_clock(10 * 60_000)
    assert metric(cluster, "raftmq_task_recent_crashes", task="shop.pay") == [0]


def lose_with_task(cluster: TaskCluster, worker: Worker, queue: str) -> None:
    """Lose a worker while it runs an early-acknowledged task, and finalize that task."""
    worker.settle(worker.get(1, queue), Outcome.BEGUN)
    gone = len(cluster.machine().workers.gone)
    cluster.lose("n1", worker.identity)
    cluster.run_until(lambda: len(cluster.machine().workers.gone) > gone)
    other = cluster.worker(queues=(queue,))
    cluster.run_until(other.deliveries)
    other.settle(other.deliveries(), Outcome.ACK, [end(state=EndState.LOST)])
    other.send(p.Goodbye())
    cluster.run(2)


@pytest.mark.slow
def test_workers_killed_by_deploy_are_a_crash_loop_only_if_their_successors_die_too() -> None:
    cluster = TaskCluster()
    workers = {queue: cluster.worker(queues=(queue,)) for queue in "abc"}
    cluster.advance_clock(5 * 60_000)
    for queue, worker in workers.items():
        lose_with_task(cluster, worker, queue)
    for _ in range(2):
        assert metric(cluster, "raftmq_task_recent_crashes") == [0]
        successor = cluster.worker()
        cluster.advance_clock(5 * 60_000)
        lose_with_task(cluster, successor, "q")
    assert metric(cluster, "raftmq_task_recent_crashes") == [5]


def test_statistics_separate_retries_from_successes_in_each_interval() -> None:
    cluster = TaskCluster(hours_ago=0)
    ann = cluster.worker()
    work(cluster, ann, 1, [end()])
    ann.run([end(), FAILURE, end(state=EndState.REVOKED)] + [end(state=EndState.RETRY)] * 3)
    (task,) = ann.tasks.numbers(None, step_ms=FINE_MS).tasks
    assert [each[1:] for each in task.steps] == [(1, 0), (6, 1)]
    assert task.other_steps == [(task.steps[1][0], 3, 1)]


def test_search_for_reruns_skips_other_runs_and_blocks() -> None:
    cluster = TaskCluster()
    ann, id = cluster.worker(), str(uuid5(NAMESPACE_OID, ""))
    ann.run([end(id=id, parent_id="failed")] + [end(id=str(uuid4()), parent_id="other")] * 1100)
    cluster.run_until(lambda: len(cluster.machine().history.ids) == 2)
    assert [run.task_id for run in ann.tasks.runs(TaskFilter(reruns=True))] == [id]
    blocks = (block_of(cluster.leader_replica(1), each) for each in cluster.machine().history.ids)
    assert [decode_summary(each.summary).has_reruns for each in blocks] == [True, False]
