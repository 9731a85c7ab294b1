"""Tests that passive and repeated declarations write to the log only when necessary."""

import pytest

from broker import protocol as p
from broker.errors import Code
from broker.wire.queues import COUNT
from tests.broker.three_nodes import CLIENT, ThreeNodes, hello


class DeclaringCluster(ThreeNodes):
    """Three-node cluster with the queues "q" and "fleeting"; the latter expires if unused."""

    def __init__(self) -> None:
        super().__init__()
        self.seq = 0
        self.send(hello())
        self.declare("q")
        self.declare("fleeting", arguments={"x-expires": 60_000})

    def next(self) -> int:
        self.seq += 1
        return self.seq

    def ask(self, *operations: p.AnyOperation, floor: int) -> list[p.AnyAnswer]:
        """Send operations and return the responses; `floor` is the lowest unanswered `seq`."""
        self.told = []
        frame = p.encode_operations(floor, list(operations))
        self._do("n1", lambda engine: engine.client_frame(CLIENT, frame))
        self._run_until_idle()
        return self.told

    def declare(self, name: str, **fields: object) -> object:
        """Declare a queue with no other operation pending; return the reply or error code."""
        seq = self.next()
        (answer,) = self.ask(p.DeclareQueue(seq, name, **fields), floor=seq)  # type: ignore[arg-type]
        return answer.code if isinstance(answer, p.RefusedAnswer) else answer.value  # type: ignore[union-attr]

    def exchange(self, name: str) -> p.AnyAnswer:
        seq = self.next()
        (answer,) = self.ask(p.DeclareExchange(seq, name, "topic", passive=True), floor=seq)
        return answer

    def publish(self) -> p.Publish:
        return p.Publish(self.next(), "", "q", False, 0, None, b"body")

    def written(self) -> int:
        """Return the total number of applied entries across all shards."""
        return sum(self.leader_replica(shard).applied for shard in self.engines["n1"].shards)


@pytest.fixture
def cluster() -> DeclaringCluster:
    return DeclaringCluster()


def test_rabbitmq_style_unlimited_arguments_equal_no_arguments(cluster: DeclaringCluster) -> None:
    """The broker normalizes them because older or third-party clients do not."""
    unlimited = {"x-delivery-limit": -1, "x-max-priority": 0}
    assert cluster.declare("new", arguments=unlimited) == ["new", 0, 0]
    for same in (unlimited, None, {}):
        assert cluster.declare("new", arguments=same) == ["new", 0, 0]
    assert cluster.declare("new", arguments={"x-delivery-limit": -2}) == Code.PRECONDITION_FAILED


def test_passive_declaration_writes_no_entry(cluster: DeclaringCluster) -> None:
    for _ in range(3):
        cluster.ask(cluster.publish(), floor=cluster.seq)
    before = cluster.written()
    assert cluster.declare("q", passive=True) == ["q", 3, 0]
    assert cluster.declare("none", passive=True) == Code.NOT_FOUND
    assert isinstance(cluster.exchange("amq.topic"), p.Confirmed)
    refused = cluster.exchange("none")
    assert isinstance(refused, p.RefusedAnswer) and refused.code == Code.NOT_FOUND
    assert cluster.written() == before


def test_identical_redeclaration_writes_no_entry(cluster: DeclaringCluster) -> None:
    def declare(kind: str = "direct") -> list[p.AnyAnswer]:
        answers = []
        for operation in (
            p.DeclareExchange(cluster.next(), "ex", kind),
            p.DeclareQueue(cluster.next(), "w", arguments={"x-max-priority": 5}),
            p.BindQueue(cluster.next(), "w", "ex", "key"),
        ):
            answers += cluster.ask(operation, floor=operation.seq)
        return answers

    assert [type(answer) for answer in declare()] == [p.Confirmed, p.Replied, p.Confirmed]
    before = cluster.written()
    again = declare()
    assert [type(answer) for answer in again] == [p.Confirmed, p.Replied, p.Confirmed]
    assert again[1].value == ["w", 0, 0]  # type: ignore[union-attr]
    assert cluster.written() == before
    refused = declare("topic")[0]
    assert isinstance(refused, p.RefusedAnswer) and refused.code == Code.PRECONDITION_FAILED


def test_repeated_declaration_does_not_undo_later_removal(cluster: DeclaringCluster) -> None:
    """The client sends the removal without waiting for the response to the declaration."""

    def ask(*operations: p.AnyOperation) -> list[p.AnyAnswer]:
        return cluster.ask(*operations, floor=operations[0].seq)  # type: ignore[union-attr]

    def listed(what: str) -> list[str]:
        (answer,) = ask(p.Inspect(cluster.next(), what, {"vhost": "/"}))
        return [row.get("name", row.get("exchange")) for row in answer.value]  # type: ignore[union-attr]

    ask(p.DeclareExchange(cluster.next(), "ex", "direct"))
    ask(p.BindQueue(cluster.next(), "q", "ex", "key"))
    assert "ex" in listed("exchanges") and listed("bindings") == ["ex"]

    bind = p.BindQueue(cluster.next(), "q", "ex", "key")
    answers = ask(bind, p.UnbindQueue(cluster.next(), "q", "ex", "key"))
    assert {seq for each in answers for seq in each.seqs} == {bind.seq, bind.seq + 1}  # type: ignore[union-attr]
    assert listed("bindings") == []

    declare = p.DeclareExchange(cluster.next(), "ex", "direct")
    ask(declare)
    cluster.ask(p.DeleteExchange(cluster.next(), "ex"), floor=declare.seq)
    ask(declare)  # resent by a client that lost the first response
    assert "ex" not in listed("exchanges")


def test_passive_declaration_counts_pending_publishes_of_session(cluster: DeclaringCluster) -> None:
    published = cluster.publish()
    look = p.DeclareQueue(cluster.next(), "q", passive=True)
    answers = cluster.ask(published, look, floor=published.seq)
    assert ["q", 1, 0] in [a.value for a in answers if isinstance(a, p.Replied)]


def test_passive_declaration_of_expiring_queue_counts_as_use(cluster: DeclaringCluster) -> None:
    before = cluster.written()
    assert cluster.declare("fleeting", passive=True) == ["fleeting", 0, 0]
    assert cluster.written() > before


@pytest.mark.slow
def test_new_expiry_policy_does_not_expire_recently_redeclared_queue(
    cluster: DeclaringCluster,
) -> None:
    cluster.run(61_000 // cluster.configs["n1"].tick_ms)
    assert cluster.declare("q") == ["q", 0, 0]
    policy = p.SetPolicy(cluster.next(), "idle", "^q$", "queues", 0, {"expires": 30_000})
    assert cluster.ask(policy, floor=policy.seq) == [p.Confirmed((policy.seq,))]
    cluster.run(5_000 // cluster.configs["n1"].tick_ms)
    assert cluster.declare("q", passive=True) == ["q", 0, 0]


def test_passive_declaration_works_if_leader_does_not_support_count_query(
    cluster: DeclaringCluster,
) -> None:
    """This happens during an upgrade, when the leader runs an earlier version."""
    for engine in cluster.engines.values():
        del engine._clients.questions._kinds[COUNT]
    assert cluster.declare("q", passive=True) == ["q", 0, 0]
