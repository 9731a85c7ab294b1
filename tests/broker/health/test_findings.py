"""Tests for the cluster health checks and their warnings."""

import re
from pathlib import Path

import pytest
from msgspec.structs import replace

from broker.health import ALERTS, DoctorMeasurements, NodePair, Severity, run_health_checks
from broker.server.file_limit import file_limit_warning
from broker.text.formatting import percent_text
from broker.wire.keys import KeyCount
from broker.wire.pressure import Gauge
from broker.wire.set_aside import PausedTask, SetAsideCount
from broker.wire.status import NodeStatus, PeerStatus, ShardTasks, Signs
from tests.broker.health.samples import HEALTHY, QUEUE, SESSION, SHARD

LOW_MEMORY = Gauge(resource="memory", capacity=1 << 30, free=300 << 20, reserve=1, level=1)


def test_healthy_cluster_has_no_warnings() -> None:
    assert run_health_checks(HEALTHY) == []


def with_queue(**changed: object) -> NodeStatus:
    return replace(HEALTHY, queues=[replace(QUEUE, **changed)])


def test_held_key_is_not_advised_to_be_held():
    key = KeyCount("acme", 5000, 0, is_held=True)
    (found,) = run_health_checks(with_queue(ready=5000, oldest_age_s=60.0, largest_keys=[key]))
    assert found.text.startswith("Fairness key 'acme' is held, and has all 5,000")
    assert found.advice.endswith("Release or purge this key.") and found.about["key"] == "acme"


@pytest.mark.parametrize("key", [KeyCount("", 5000, 3), KeyCount("acme", 3000, 3)])
def test_long_queue_without_dominant_key_causes_no_warning(key: KeyCount) -> None:
    assert run_health_checks(with_queue(ready=5000, oldest_age_s=60.0, largest_keys=[key])) == []


@pytest.mark.parametrize(
    ("ready", "share"), [(4950, "99% of the"), (4999, ">99% of the"), (5000, "all")]
)
def test_dominant_key_warning_states_true_share_and_links_to_key(ready: int, share: str) -> None:
    flood = with_queue(ready=5000, oldest_age_s=60.0, largest_keys=[KeyCount("a&b", ready, 3)])
    (found,) = run_health_checks(flood)
    assert f"'a&b' has {share} 5,000 ready messages" in found.text
    assert found.link == "/queues/%2F/shop%2Fpay/keys?key=a%26b"
    assert found.about == {"vhost": "/", "queue": "shop/pay", "key": "a&b"}


def test_percentages_are_never_rounded_to_0_or_100() -> None:
    shares = (0, 0.001, 0.006, 0.5, 0.994, 0.996, 1)
    assert " ".join(map(percent_text, shares)) == "0% <1% 1% 50% 99% >99% 100%"


def with_peers(**silent_ms: int) -> NodeStatus:
    peers = [PeerStatus(node=n, connected=not ms, last_heard_ms=ms) for n, ms in silent_ms.items()]
    return replace(HEALTHY, peers=peers)


@pytest.mark.parametrize(
    ("status", "said"),
    [
        (
            replace(HEALTHY, ready=False, reason="no leader"),
            "Node n1 cannot serve clients: no leader.",
        ),
        (replace(HEALTHY, shards=[replace(SHARD, leader="")]), "There is no leader for shard 1."),
        (
            with_queue(ready=5000, oldest_age_s=60.0, largest_keys=[KeyCount("acme", 4600, 3)]),
            "Fairness key 'acme' has 92% of the 5,000 ready messages in queue 'shop/pay'.",
        ),
        (
            with_peers(n2=90_000, n3=0),
            "One more failure will stop the cluster: node n1 has had no contact with n",
        ),
        (
            with_peers(n2=900_000, n3=0, n4=0, n5=0),
            "Node n1 has had no contact with node n2 for 15m.",
        ),
        (with_queue(ready=2, oldest_age_s=7300.0), "for up to 2h in queue 'shop/pay'"),
        (
            with_queue(ready=2, oldest_age_s=60.0, consumers=0),
            "There are no consumers for the 2 messages",
        ),
        (
            with_queue(ready=6, oldest_age_s=7300.0, consumers=0, settings={"paused": True}),
            "6 messages have waited for up to 2h in queue 'shop/pay', which is paused.",
        ),
        (
            with_queue(
                ready=1,
                oldest_age_s=60.0,
                settings={"paused": True},
                paused_since_ms=1_797_944_531_000,
                paused_by="ann",
            ),
            "which is paused since 2026-12-22 13:02:11 UTC by ann.",
        ),
        (with_queue(parked=1), "There is 1 dead letter in queue 'shop/pay'"),
        (
            replace(HEALTHY, sessions=[replace(SESSION, connected=False)] * 2 + [SESSION] * 3),
            "2 of 5 clients have lost",
        ),
        (
            replace(HEALTHY, shards=[replace(SHARD, results=950)]),
            "There are 950 results in shard 1",
        ),
        (
            replace(HEALTHY, signs=Signs(open_to_everybody="set a password")),
            "Security is off on node n1",
        ),
        (replace(HEALTHY, signs=Signs(commit_ms=31.2)), "took 31 ms on average"),
        (replace(HEALTHY, signs=Signs(commit_ms=31.2, write_ms=2.0)), "took 31 ms on average"),
        (replace(HEALTHY, signs=Signs(commit_ms=31.2, write_ms=25.0)), "take 25 ms."),
        (replace(HEALTHY, signs=Signs(commit_ms=6.0, write_ms=103.0)), "take 103 ms."),
        (replace(HEALTHY, signs=Signs(elections=9)), "leaders changed 9 times"),
        (replace(HEALTHY, signs=Signs(damaged_records=1)), "has found 1 damaged record."),
        (replace(HEALTHY, signs=Signs(failed_jobs=["raftmq-webhook"])), "raftmq-webhook failed"),
        (replace(HEALTHY, signs=Signs(audits_different=1)), "diverged replicas"),
        (replace(HEALTHY, signs=Signs(certificate_left_s=200_000.0)), "expires in 2d"),
        (replace(HEALTHY, signs=Signs(certificate_left_s=-1.0)), "has expired"),
        (replace(HEALTHY, signs=Signs(disk_free=0.125)), "has 12% of its disk space free"),
        (replace(HEALTHY, signs=Signs(throttled=0.8)), "CPU limit throttled node n1 for 80%"),
        (replace(HEALTHY, signs=Signs(awaits_finalization=True)), "is not finalized"),
        (replace(HEALTHY, signs=Signs(full_in_s=7300.0)), "full in about 2 hours at this rate"),
        (
            replace(HEALTHY, signs=Signs(resources=[LOW_MEMORY])),
            "300 MiB of memory free, out of 1 GiB",
        ),
        (replace(HEALTHY, signs=Signs(store_free=0.125)), "has 12% of store_bytes_max free"),
        (
            replace(HEALTHY, signs=Signs(store_free=0.0, no_room="node n1 is full")),
            "Node n1 is full",
        ),
        (
            replace(HEALTHY, signs=Signs(files_open=901, files_max=1024)),
            "is using 901 of 1,024 file descriptors",
        ),
        (replace(HEALTHY, signs=Signs(snapshots_failed=3)), "3 snapshot transfers from node n1"),
        (replace(HEALTHY, signs=Signs(lock_waiters_more=20)), "lock waiters grew by 20"),
        (replace(HEALTHY, signs=Signs(cache_lapses=10)), "cache writes 10 times in 5 minutes"),
    ],
)
def test_each_problem_yields_one_warning(status: NodeStatus, said: str) -> None:
    (finding,) = run_health_checks(status)
    assert said in finding.text
    assert finding.text.endswith(".")


def test_brief_absence_of_consumers_causes_no_warning() -> None:
    assert run_health_checks(with_queue(ready=2, oldest_age_s=5.0, consumers=0)) == []


def test_warnings_are_grouped_and_sorted_by_severity() -> None:
    queues = [replace(QUEUE, name=f"q{n}", parked=1) for n in range(50)]
    status = replace(HEALTHY, queues=queues, ready=False, reason="x")
    first, second = run_health_checks(status)
    assert first.severity is Severity.CRITICAL
    assert second.text == "There are 50 dead letters in queues 'q0', 'q1', 'q2' and 47 more."


def test_health_checks_cover_all_nodes() -> None:
    found = run_health_checks(HEALTHY, {"n1": Signs(), "n2": Signs(disk_free=0.01)})
    assert [(each.severity, each.text) for each in found] == [
        (Severity.CRITICAL, "Node n2 has 1% of its disk space free.")
    ]


def test_few_slow_writes_cause_no_warning() -> None:
    assert run_health_checks(replace(HEALTHY, signs=Signs(commit_ms=2.0, write_ms=30.0))) == []


@pytest.mark.parametrize(
    ("addresses", "is_one_machine"),
    [
        (["192.0.2.1:7650"], True),
        (["127.0.0.1:7650", "localhost:7651", "[::1]:7652"], True),
        (["127.0.0.1:7650", "127.0.0.1:7651", ""], True),
        (["127.0.0.1:7650", "192.0.2.2:7650", "192.0.2.3:7650"], False),
        (["192.0.2.1:7650", "", ""], False),
    ],
)
def test_slow_disk_threshold_is_higher_on_single_machine(
    addresses: list[str], is_one_machine: bool
) -> None:
    own, *others = addresses
    peers = [PeerStatus(node=each, connected=True, client_address=each) for each in others]
    status = replace(HEALTHY, client_address=own, peers=peers)
    for signs in (Signs(commit_ms=90.0), Signs(write_ms=90.0)):
        assert bool(run_health_checks(status, {"n1": signs})) is not is_one_machine
    for signs in (Signs(commit_ms=110.0), Signs(write_ms=110.0), Signs(slow_write_ms=60.0)):
        assert run_health_checks(status, {"n1": signs})


def test_stalled_disk_suppresses_secondary_warnings() -> None:
    hanging = Signs(stalled_s=7, write_ms=7000.0)
    status = replace(
        with_queue(departing=1),
        ready=False,
        reason="a disk write on node n1 has been stalled for 7 s",
        signs=hanging,
        shards=[replace(SHARD, role="follower", leader="")],
        sessions=[replace(SESSION, connected=False)] * 9,
    )
    (own,) = run_health_checks(status)
    assert "disk write on node n1 has been stalled for 7 s" in own.text
    assert own.advice.startswith("Check the disk")
    (other,) = run_health_checks(HEALTHY, {"n1": Signs(), "n2": hanging})
    assert "n2 has been stalled for 7 s" in other.text and "kernel" in other.advice


def test_warning_link_escapes_queue_name() -> None:
    (finding,) = run_health_checks(with_queue(ready=2, oldest_age_s=7300.0))
    assert finding.link == "/queues/%2F/shop%2Fpay"


def test_every_alert_has_advice_and_valid_manual_link() -> None:
    docs = Path(__file__).parents[3] / "docs"
    for alert in ALERTS:
        page, _, section = alert.help.partition("#")
        heads = re.findall(r"^#+ (.*)", (docs / page).read_text(), re.MULTILINE)
        assert section in {head.lower().replace(" ", "-") for head in heads}
        assert alert.advice.endswith(".")
    names = [alert.name for alert in ALERTS if alert.name]
    assert len(names) == len(set(names)) > 15


MEMBERS = ("n1", "n2", "n3")


@pytest.mark.parametrize(
    ("measured", "said"),
    [
        (DoctorMeasurements(silent={"n4": "log in"}), "n4 was not checked: log in"),
        (DoctorMeasurements(members=["n1", "n2"]), "2 members but needs 3 to tolerate a failure"),
        (
            DoctorMeasurements(members=[*MEMBERS, "n4"]),
            "4 nodes tolerates no more failures than one of 3",
        ),
        (
            DoctorMeasurements(
                pairs=[NodePair(nodes=("n1", "n2"), round_trip_ms=2, clocks_apart_ms=-2000)]
            ),
            "clock of node n2 is 2,000 ms behind n1",
        ),
        (
            DoctorMeasurements(
                pairs=[NodePair(nodes=("n1", "n2"), round_trip_ms=80, clocks_apart_ms=9)]
            ),
            "between nodes n1 and n2 is 80 ms",
        ),
    ],
)
def test_doctor_measurements_yield_warnings(measured: DoctorMeasurements, said: str) -> None:
    (finding,) = run_health_checks(HEALTHY, measured=measured)
    assert said in finding.text and finding.advice


def test_file_limit_below_session_limit_causes_warning() -> None:
    def warnings_for(files_max: int, **limits: int) -> list[str]:
        node = replace(HEALTHY, signs=Signs(files_max=files_max), limits=limits)
        return [
            each.text
            for each in run_health_checks(node, measured=DoctorMeasurements(nodes={"n1": node}))
        ]

    (text,) = warnings_for(1024, sessions_max=10_000)
    assert "is limited to 1,024" in text and "needs 10,200" in text
    assert (
        warnings_for(10_200, sessions_max=50_000)
        == warnings_for(1024, sessions_max=800)
        == warnings_for(0, sessions_max=10_000)
        == warnings_for(1024)
        == []
    )
    assert file_limit_warning(10_199, 50_000) and not file_limit_warning(10_200, 50_000), (
        "the node's own warning uses the same threshold"
    )


def test_paused_task_causes_warning_once_calls_have_waited() -> None:
    def warnings_at(now_ms: int, *counts: SetAsideCount) -> list[str]:
        status = replace(
            HEALTHY,
            queues=[replace(QUEUE, set_aside=list(counts))] * 2,
            paused_tasks=[PausedTask("/", "pay", 1000, "ann")],
            tasks={1: ShardTasks(now_ms=now_ms)},
        )
        return [each.text for each in run_health_checks(status)]

    calls = SetAsideCount("pay", "paused", 3)
    assert warnings_at(31_000, calls) == warnings_at(31_001) == []
    assert warnings_at(31_001, calls) == [
        "6 pay tasks are waiting; this task has been paused since 1970-01-01 00:00:01 UTC by ann."
    ]


def test_unregistered_task_warnings_are_capped_and_promise_no_failure_without_workers() -> None:
    counts = [SetAsideCount(f"t{number}", "unregistered", 1, 5000) for number in range(7)]
    status = replace(HEALTHY, queues=[replace(QUEUE, consumers=0, set_aside=counts)])
    first, *others, last = (each.text for each in run_health_checks(status))
    assert first == "1 t0 task is waiting; no worker has registered this task."
    assert len(others) == 4 and last.startswith("2 more task names are waiting")


def test_mixed_versions_cause_warning() -> None:
    signs = {"n1": Signs(version="2"), "n2": Signs(version="1"), "n3": Signs()}
    (finding,) = run_health_checks(HEALTHY, signs)
    assert "n1 runs 2, n2 runs 1." in finding.text


def test_doctor_checks_the_queues_and_clients_of_other_nodes() -> None:
    sessions = [replace(SESSION, id=id, node="n2") for id in (1, 2)]
    first = replace(HEALTHY, sessions=sessions)
    other = replace(
        with_queue(parked=1),
        node="n2",
        shards=[replace(SHARD, shard=QUEUE.shard, leader="n2")],
        sessions=[replace(each, connected=False) for each in sessions],
    )
    found = run_health_checks(first, measured=DoctorMeasurements({"n1": first, "n2": other}))
    assert [each.name for each in found] == ["RaftMQMessagesParked", "RaftMQClientsLost"]
