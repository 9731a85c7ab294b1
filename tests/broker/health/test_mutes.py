"""Tests of which warnings a mute applies to."""

import pytest
from msgspec.structs import replace

from broker.health import DoctorMeasurements, report_mutes, run_health_checks
from broker.health.announcements import MINUTE, WarningTracker
from broker.health.mutes import find_targets, parse_target
from broker.health.observations import RULES_BY_NAME, observe
from broker.health.rules import CheckInput, ScheduleWarning
from broker.wire.keys import KeyCount
from broker.wire.mutes import Mute, MuteTarget
from broker.wire.set_aside import SetAsideCount
from broker.wire.status import LimitUsage, ShardTasks, Signs, TaskStatus
from broker.wire.task_ends import CRASH_ERROR
from broker.wire.tasks import GoneWorker
from tests.broker.health.samples import HEALTHY, QUEUE, SESSION

PARKED = "RaftMQMessagesParked"
NAMES = "abcdef"
FAILING = {"ended": 9, "failed": 9, "failing_since_ms": 1}


def muted(status, check, vhost="/", **name):
    return replace(status, mutes=[*status.mutes, Mute(check, vhost, **name, until_ms=1)])


def with_queue(**fields):
    return replace(HEALTHY, queues=[replace(QUEUE, **fields)])


def with_tasks(names=NAMES, **counts):
    tasks = [TaskStatus(vhost="/", task=name, **counts) for name in names]
    return replace(HEALTHY, tasks={1: ShardTasks(now_ms=1000, tasks=tasks)})


def observed(status, overdue=(), **signs):
    return observe(status, {"n1": Signs(behind={0: {}}, **signs)}, 1, dict(overdue))


def test_mute_of_one_queue_splits_a_combined_warning():
    places = [("/", "a"), ("/", "b"), ("shop", "a")]
    status = replace(HEALTHY, queues=[replace(QUEUE, vhost=v, name=n, parked=2) for v, n in places])
    status = muted(muted(status, PARKED, queue="a"), PARKED, queue="gone")
    (rest,) = run_health_checks(status)
    assert rest.text == "There are 4 dead letters in queues 'b', 'a' of virtual host 'shop'."
    assert rest.targets == [MuteTarget(PARKED, v, queue=n) for v, n in places[1:]]
    texts = [[each.text for each in mute.findings] for mute in report_mutes(status)]
    assert texts == [["There are 2 dead letters in queue 'a'."], []]
    (rest,) = run_health_checks(muted(status, PARKED))
    assert rest.targets == [MuteTarget(PARKED, "shop", queue="a")]


def test_first_targets_are_found_without_running_the_check_for_each_queue():
    queues = [replace(QUEUE, name=str(n), parked=n >= 9950) for n in range(10_000)]
    seen = CheckInput(replace(HEALTHY, queues=queues), {}, DoctorMeasurements())
    rule, runs = RULES_BY_NAME[PARKED], []
    counted = rule._replace(check=lambda part: runs.append(part) or rule.check(part))
    assert [int(each.queue) for each in find_targets(counted, seen, {})] == [*range(9950, 9970)]
    assert len(runs) < 200


HUNG = [{"task_id": name, "task": name, "ran_s": 90} for name in NAMES]
OF_TASKS = {
    "RaftMQTasksFail": with_tasks(**FAILING),
    "RaftMQTaskCrashLoop": with_tasks(crashed=9),
    "RaftMQTaskRetryStorm": with_tasks(retried=900),
    "RaftMQTasksSlower": with_tasks(timed=20, ran_s=900, usual_timed=20, usual_ran_s=1),
    "RaftMQTaskHung": replace(HEALTHY, sessions=[replace(SESSION, info={"hung": HUNG})]),
    "RaftMQTaskUnregistered": with_queue(
        set_aside=[SetAsideCount(task=name, state="unregistered", count=1) for name in NAMES]
    ),
}


@pytest.mark.parametrize("check", OF_TASKS)
@pytest.mark.parametrize("task", ["a", "f"])
def test_muted_task_takes_no_place_among_the_first_five(check, task):
    status = muted(OF_TASKS[check], check, task=task)
    found = run_health_checks(status, measured=DoctorMeasurements({"n1": status}))
    assert "".join(each.targets[0].task for each in found) == NAMES.replace(task, "")
    assert [each.about["task"] for each in report_mutes(status)[0].findings] == [task]
    assert [key.subject for key in observed(status).muted] == [task]


@pytest.mark.parametrize(("check", "lost"), [("RaftMQTasksLost", 1), ("RaftMQWorkerDied", 0)])
def test_lost_workers_are_muted_by_virtual_host(check, lost):
    fields = {"host": "h", "pid": "1", "since_ms": 0, "at_ms": 1, "lost": lost}
    gone = [GoneWorker(vhost=v, worker=v, session=len(v), **fields) for v in ("/", "shop")]
    status = muted(replace(HEALTHY, tasks={1: ShardTasks(now_ms=9, workers=gone)}), check)
    assert [each.targets for each in run_health_checks(status)] == [
        [MuteTarget(check, "shop", worker="shop")]
    ]
    seen = observed(status)
    assert len(seen.warnings.keys() - seen.muted) == 1


def test_overdue_schedules_are_muted_by_virtual_host():
    status = muted(HEALTHY, "overdue_schedules", "shop")
    for vhost, count in (("/", 1), ("shop", 0)):
        measured = DoctorMeasurements(overdue_schedules=["late"], vhost=vhost)
        assert len(run_health_checks(status, measured=measured)) == count
        assert len(observed(status, {("app", vhost): "late"}).muted) == 1 - count


def test_mute_of_key_flood_continues_while_the_key_is_held():
    key = KeyCount("acme", 5000, 0, is_held=True)
    status = with_queue(ready=5000, oldest_age_s=60.0, largest_keys=[key])
    assert [each.check for each in run_health_checks(status)] == ["RaftMQKeyFloods"]
    assert run_health_checks(muted(status, "RaftMQKeyFloods", queue=QUEUE.name)) == []


@pytest.mark.parametrize(
    ("status", "replaced"),
    [
        (with_queue(ready=1, consumers=0, oldest_age_s=7200.0), "RaftMQQueueWithoutConsumers"),
        (with_tasks("a", crashed=9, error=CRASH_ERROR, **FAILING), "RaftMQTasksFail"),
    ],
)
def test_muted_warning_no_longer_replaces_another(status, replaced):
    (found,) = run_health_checks(status)
    (target,) = found.targets
    for name in ({}, {"task": target.task, "queue": target.queue}):
        (rest,) = run_health_checks(muted(status, found.check, **name))
        assert rest.check == replaced


def test_mute_of_a_cluster_check_leaves_the_other_checks():
    damaged = replace(HEALTHY, signs=Signs(damaged_records=1, audits_different=1))
    status = muted(damaged, "RaftMQRecordsDamaged", "*")
    assert [each.check for each in run_health_checks(status)] == ["RaftMQReplicasDiffer"]
    assert [each.check for each in report_mutes(status)[0].findings] == ["RaftMQRecordsDamaged"]


def test_muted_critical_warning_still_stops_the_heartbeat():
    status = muted(HEALTHY, "RaftMQRecordsDamaged", "*")
    seen = observed(status, damaged_records=1)
    assert seen.muted == set(seen.warnings) and not seen.is_healthy
    assert observed(status).is_healthy


def test_webhook_is_silent_during_a_mute_and_announces_what_persists():
    tracker, announced = WarningTracker(), []

    def run(status):
        sent = []
        for _ in range(5 * MINUTE):
            for event in tracker.update(observed(status), announced):
                announced[:] = [] if event.is_resolved else [event]
                sent.append("resolved" if event.is_resolved else "firing")
        return sent

    parked = with_queue(parked=1)
    for _ in ("before the first announcement", "after it"):
        assert run(muted(parked, PARKED)) == []
        assert run(parked) == ["firing"]
    assert run(muted(HEALTHY, PARKED)) == ["resolved"]


@pytest.mark.parametrize(("check", "lost"), [("RaftMQTasksLost", 1), ("RaftMQWorkerDied", 0)])
def test_mute_of_one_worker_leaves_the_others(check, lost):
    fields = {"vhost": "/", "host": "h", "pid": "1", "since_ms": 0, "lost": lost}
    gone = [GoneWorker(worker=f"w{n}", session=n, at_ms=n, **fields) for n in range(1000)]
    status = replace(HEALTHY, tasks={1: ShardTasks(now_ms=1000, workers=gone)})
    (rest,) = run_health_checks(muted(status, check, worker="w999"))
    assert [each.worker for each in rest.targets] == [f"w{n}" for n in range(998, 978, -1)]
    assert "w999" not in rest.text


def on_two_nodes(**fields):
    return replace(HEALTHY, signs=Signs(**fields)), dict.fromkeys(("n1", "n2"), Signs(**fields))


NEAR = [LimitUsage(name, 9, 9, "") for name in ("http_locks", "watched_max")]
AWAY = [replace(HEALTHY.peers[0], node=node, connected=False) for node in ("n2", "n3")]


@pytest.mark.parametrize("index", [0, 1])
@pytest.mark.parametrize(
    ("status", "signs", "kind"),
    [
        (*on_two_nodes(disk_free=0.1), "node"),
        (*on_two_nodes(stalled_s=20), "node"),
        (*on_two_nodes(limits=NEAR), "limit"),
        (replace(HEALTHY, peers=AWAY), {"n1": Signs()}, "node"),
    ],
)
def test_mute_of_one_node_or_limit_leaves_the_other(status, signs, kind, index):
    def targets(findings):
        return [target for each in findings for target in each.targets]

    others = targets(run_health_checks(status, signs))
    target = others.pop(index)
    name = getattr(target, kind)
    assert parse_target(target.check, "/", **{kind: name}) == target
    status = muted(status, target.check, "*", **{kind: name})
    assert targets(run_health_checks(status, signs)) == others
    assert targets(report_mutes(status, signs)[0].findings) == [target]
    seen = observe(status, signs, 1, {})
    assert [key.subject for key in seen.muted] == [name] and len(seen.warnings) == 2


def test_failed_job_is_muted_by_entry():
    check = "failed_schedules"
    jobs = [ScheduleWarning(check=check, vhost="/", text=t, advice="", entry=t) for t in "ab"]
    status, measured = muted(HEALTHY, check, entry="a"), DoctorMeasurements(schedules=jobs)
    (rest,) = run_health_checks(status, measured=measured)
    assert rest.targets == [parse_target(check, "/", entry="b")]
