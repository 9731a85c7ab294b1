"""Tests of which warnings the webhook is sent, when, and in what form."""

import json

import pytest

from broker.config import Config
from broker.core.metadata.machine import MetadataMachine
from broker.core.shard.opening import new_machine
from broker.health.announcements import EVENTS_MAX, MINUTE, OPEN_PER_CHECK_MAX, WarningTracker
from broker.health.observations import RULES_BY_NAME, observe
from broker.health.webhook_message import encode_message
from broker.server.services import MACHINES
from broker.wire import webhooks as wire
from broker.wire.keys import KeyCount
from broker.wire.status import NodeStatus, PeerStatus, QueueStatus, ShardTasks, Signs, TaskStatus
from broker.wire.webhooks import WarningEvent, WarningKey


def queue(name, vhost="/", **counts):
    flags = {"durable": True, "exclusive": False, "auto_delete": False}
    counts = {"ready": 0, "checked_out": 0, "consumers": 0, **counts}
    return QueueStatus(vhost=vhost, name=name, shard=1, **flags, **counts)


def cluster(*queues, tasks=(), reporting=("n1", "n2", "n3"), overdue=(), away=(), **signs_of_n3):
    """Observe a cluster in which n1 leads shard 0 and n2 leads shard 1."""
    status = NodeStatus(
        version="1",
        node="n1",
        boot=1,
        cluster="c",
        ready=True,
        reason="",
        peers=[PeerStatus(node=node, connected=node not in away) for node in ("n2", "n3")],
        shards=[],
        sessions=[],
        queues=list(queues),
        tasks={1: ShardTasks(now_ms=1000, tasks=list(tasks))},
    )
    signs = {"n1": Signs(behind={0: {}}), "n2": Signs(behind={1: {}}), "n3": Signs(**signs_of_n3)}
    overdue = None if overdue is None else dict(overdue)
    return observe(status, {node: signs[node] for node in reporting}, 2, overdue)


HEALTHY, PARKED = cluster(), cluster(queue("q", parked=1))


class Leader:
    """A tracker with the real state machine, and a receiver that accepts every message."""

    def __init__(self):
        self.machine, self.tracker = new_machine(Config(), MACHINES, 0), WarningTracker()
        self.messages = []
        self.apply(wire.WebhookSet(0, 0, 0, False, "http://127.0.0.1/a"))

    @property
    def record(self):
        return self.machine[MetadataMachine].webhooks.get(heartbeat=False)

    def apply(self, command):
        self.machine.apply(self.machine.applied + 1, 0, [command])

    def fail_over(self):
        snapshot, self.machine = self.machine.snapshot(), new_machine(Config(), MACHINES, 0)
        self.machine.restore(snapshot)
        self.tracker = WarningTracker()

    def run(self, seen, checks):
        """Return (subject, severity or "resolved") for the events of that many checks."""
        sent = []
        for _ in range(checks):
            if events := self.tracker.update(seen, self.record.announced):
                id, number = self.record.id, self.record.messages + 1
                self.apply(wire.WebhookAnnounce(id, number, events))
                self.apply(wire.WebhookOutcome(id, "", delivered=number))
                self.messages.append(events)
                sent += events
        return [(e.key.subject, "resolved" if e.is_resolved else e.severity) for e in sent]


def test_warning_is_announced_once_across_changing_text_and_leaders():
    leader = Leader()
    assert leader.run(PARKED, 2) == []
    assert leader.run(PARKED, 1) == [("q", "warning")]
    assert leader.run(cluster(queue("q", parked=9)), 50) == []
    leader.fail_over()
    assert leader.run(PARKED, 50) + leader.run(HEALTHY, 2 * MINUTE) == []
    assert leader.run(HEALTHY, 1) == [("q", "resolved")]
    assert leader.run(HEALTHY, 500) == []


def test_brief_warnings_are_ignored_but_an_intermittent_one_is_not():
    leader = Leader()
    assert [leader.run(PARKED, 2) + leader.run(HEALTHY, 2 * MINUTE) for _ in range(3)] == [[]] * 3
    sent = [each for _ in range(9) for each in leader.run(PARKED, 1) + leader.run(HEALTHY, 1)]
    assert sent == [("q", "warning")]


@pytest.mark.parametrize(
    ("seen", "minutes"),
    [
        (cluster(tasks=[TaskStatus(vhost="/", task="t", crashed=5)]), 1),
        (cluster(disk_free=0.1), 5),
        (cluster(disk_free=0.01), 1),
        (cluster(queue("q", ready=1, oldest_age_s=99.0, settings={"paused": True})), 15),
    ],
)
def test_delay_follows_the_alert_rule_up_to_a_cap(seen, minutes):
    leader = Leader()
    assert (len(leader.run(seen, minutes * MINUTE)), len(leader.run(seen, 1))) == (0, 1)


def test_each_unreachable_node_has_its_own_delay_and_warning():
    leader = Leader()
    n2, n3 = cluster(away=["n2"]), cluster(away=["n3"], reporting=("n1", "n2"))
    assert leader.run(n2, MINUTE) + leader.run(n3, MINUTE) + leader.run(HEALTHY, 2 * MINUTE) == []
    assert leader.run(n2, MINUTE + 1) == [("n2", "critical")]
    assert leader.run(n3, 3 * MINUTE) == [("n3", "critical"), ("n2", "resolved")]


def test_only_a_rise_in_severity_is_announced():
    leader, low, critical = Leader(), cluster(disk_free=0.1), cluster(disk_free=0.01)
    sent = [leader.run(seen, 30) for seen in (low, critical, low, critical)]
    assert sent == [[("n3", "warning")], [("n3", "critical")], [], []]


@pytest.mark.parametrize(
    ("present", "incomplete"),
    [
        (PARKED, cluster(reporting=("n1", "n3"))),
        (cluster(disk_free=0.1), cluster(reporting=("n1", "n2"))),
        (cluster(elections=9), cluster(reporting=("n1", "n2"))),
        (cluster(store_free=0.1), cluster(store_free=0.0, no_room="node n3 is full")),
        (cluster(overdue={("shop", "/"): "Late."}), cluster(overdue=None)),
        (
            cluster(queue("q", ready=1, oldest_age_s=99.0)),
            cluster(queue("q", ready=1, oldest_age_s=9e3)),
        ),
    ],
)
def test_missing_or_superseded_data_does_not_resolve_a_warning(present, incomplete):
    leader = Leader()
    ((subject, _),) = leader.run(present, 30)
    leader.fail_over()
    assert (subject, "resolved") not in leader.run(incomplete, 100)
    assert (subject, "resolved") in leader.run(HEALTHY, 30)


def test_flapping_warning_stays_open():
    leader = Leader()
    for _ in range(30):
        leader.run(PARKED, 2 * MINUTE)
        leader.run(HEALTHY, 5 * MINUTE)
    assert len(leader.messages) == 5
    assert leader.run(HEALTHY, 60 * MINUTE) == [("q", "resolved")]


def test_many_warnings_are_combined_and_limited_with_critical_ones_first():
    leader = Leader()
    seen = cluster(*(queue(f"q{n}", parked=1) for n in range(99)), damaged_records=1)
    sent = leader.run(seen, 2 + MINUTE)
    assert (len(sent), sent[0]) == (EVENTS_MAX, ("n3", "critical"))
    assert len(sent + leader.run(seen, 30)) == OPEN_PER_CHECK_MAX + 1


def test_every_subject_has_its_own_warning_without_personal_data():
    failure = {"ended": 9, "failed": 9, "failing_since_ms": 1, "error": "KeyError"}
    tasks = [TaskStatus(vhost="/", task=f"t{n}", message="ann", **failure) for n in range(7)]
    key = KeyCount("ann", 5000, 0)
    flood = {"ready": 5000, "consumers": 1, "oldest_age_s": 99.0, "largest_keys": [key]}
    warnings = cluster(queue("q", **flood), queue("q", "shop", **flood), tasks=tasks).warnings
    expected = [*((f"t{n}", "/") for n in range(7)), ("q", "/"), ("q", "shop")]
    assert [(key.subject, key.vhost) for key in warnings] == expected
    assert "KeyError" in str(warnings) and "ann" not in str(warnings)


def test_heartbeat_requires_all_shards_and_no_critical_warning():
    assert PARKED.is_healthy
    assert not cluster(reporting=("n1", "n3")).is_healthy
    assert not cluster(damaged_records=1).is_healthy


def test_outdated_commands_change_nothing_and_only_another_url_resets_the_history():
    leader = Leader()
    leader.run(PARKED, 3)
    before, events = leader.record, leader.messages[0]
    leader.apply(wire.WebhookAnnounce(before.id, 1, events))
    leader.apply(wire.WebhookSet(0, 0, 0, False, before.url))
    assert leader.record == before
    leader.apply(wire.WebhookAnnounce(before.id, 2, events))
    leader.apply(wire.WebhookAnnounce(before.id, 3, []))
    leader.apply(wire.WebhookOutcome(before.id, "", delivered=1))
    assert (leader.record.messages, leader.record.undelivered) == (2, events)
    leader.apply(wire.WebhookSet(0, 0, 0, False, "http://127.0.0.1/b"))
    leader.apply(wire.WebhookAnnounce(before.id, 1, events))
    assert leader.record.announced == []


def test_user_text_cannot_mention_link_or_format():
    name = "`<!channel> @here\n[x](https://example.com)"
    events = list(cluster(queue(name, parked=1)).warnings.values())
    message = json.loads(encode_message(name, "id", 1, events))
    head, line = message["text"].split("\n")
    assert head.count("`") == line.count("`") == 2
    assert [each for each in ("<", ">", "@here", "://") if each in message["text"]] == []
    (event,) = message["events"]
    assert (event["subject"], event["advice"]) == (
        name,
        RULES_BY_NAME["RaftMQMessagesParked"].advice,
    )


def test_resolved_event_does_not_present_old_figures_as_current():
    key = wire.WarningKey("RaftMQTasksFail", "pay", "/")
    event = wire.WarningEvent(key, "warning", "pay is failing (31% of runs).", is_resolved=True)
    message = json.loads(encode_message("c", "id", 1, [event]))
    summary = f"RaftMQTasksFail for pay has cleared. The earlier report was: {event.text}"
    assert message["events"][0]["summary"] == summary
    assert message["text"].endswith(f"\nResolved: `{summary}`")


@pytest.mark.parametrize(("summary", "shown"), [("x" * 80, 20), ("x" * 300, 6), ("🔥" * 300, 3)])
def test_long_text_is_shortened_by_whole_lines(summary, shown):
    key = WarningKey(check="RaftMQTaskHung", subject="s", vhost="/")
    events = [WarningEvent(key=key, severity="warning", text=summary)] * 20
    message = json.loads(encode_message("c", "id", 1, events))
    assert len(message["text"].encode("utf-16-le")) <= 4000
    assert (message["text"].count(f"`{summary}`"), len(message["events"])) == (shown, 20)
    assert (f"{20 - shown} more not shown" in message["text"]) == (shown < 20)
