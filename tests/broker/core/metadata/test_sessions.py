from broker.core.metadata.machine import MetadataMachine
from broker.core.shard.limits import Limits
from broker.core.shard.machine import ShardMachine
from broker.errors import Code
from broker.server.services import MACHINES
from broker.wire import commands as c
from broker.wire import effects as e
from broker.wire.base import MEMORY_SHARD
from broker.wire.commands import command_id


class Shard0:
    """State machine of shard 0 that applies each call as the next entry."""

    def __init__(self, limits: Limits | None = None) -> None:
        self.machine = ShardMachine(
            MACHINES, shard=0, shards=4, limits=limits or Limits(), place=lambda vhost, name: 1
        )
        self.index = 0

    def apply(self, *commands: c.AnyCommand, now_ms: int = 0) -> list[e.Effect]:
        self.index += 1
        return self.machine.apply(self.index, now_ms, list(commands))

    def open(self, token: bytes = b"t") -> int:
        self.apply(opening(token))
        return command_id(self.index, 0)


def opening(token: bytes, node: str = "n1", link: int = 7) -> c.SessionOpen:
    return c.SessionOpen(node, 1, link, token, "/", "guest", 5000, {"pid": "1"})


def refused(effect: e.Effect) -> tuple[int, int]:
    assert isinstance(effect, e.SessionRefused)
    return effect.session, effect.code


def test_opening_session_is_idempotent() -> None:
    shard = Shard0()
    moved = e.SessionMoved(command_id(1, 0), "n1", 1, 7, 1, b"t")
    assert shard.apply(opening(b"t"), opening(b"t"), now_ms=50) == [moved, moved]
    assert shard.apply(opening(b"t"), now_ms=60) == [moved]
    record = shard.machine[MetadataMachine].registry.get(command_id(1, 0))
    assert record is not None and record.opened_ms == 50
    assert len(shard.machine[MetadataMachine].registry) == 1


def test_open_repeated_on_another_node_moves_unconfirmed_session() -> None:
    shard = Shard0()
    session = shard.open()
    (effect,) = shard.apply(c.SessionOpen("n2", 1, 9, b"t", "/", "guest", 5000, {}))
    assert isinstance(effect, e.SessionMoved)
    assert (effect.session, effect.node, effect.link, effect.epoch) == (session, "n2", 9, 2)


def test_late_open_is_rejected_after_resume() -> None:
    shard = Shard0()
    session = shard.open()
    shard.apply(c.SessionResume(session, b"t", "n2", 1, 9))
    (effect,) = shard.apply(opening(b"t"))
    assert refused(effect) == (0, Code.SESSION_EXPIRED)


def test_session_count_is_limited() -> None:
    shard = Shard0(Limits(sessions_max=1))
    first = shard.open(b"a")
    (effect,) = shard.apply(opening(b"b"))
    assert refused(effect) == (0, Code.RESOURCE_EXHAUSTED)
    shard.apply(c.SessionClose(first, 0, "bye"))
    (effect,) = shard.apply(opening(b"b"))
    assert isinstance(effect, e.SessionMoved)


def test_resume_requires_token_and_increments_epoch() -> None:
    shard = Shard0()
    session = shard.open()
    resume = c.SessionResume(session, b"t", "n2", 3, 9)
    assert shard.apply(resume) == [e.SessionMoved(session, "n2", 3, 9, 2, b"t")]
    for wrong in (
        c.SessionResume(session, b"x", "n2", 3, 9),
        c.SessionResume(session + 1, b"t", "n2", 3, 9),
    ):
        (effect,) = shard.apply(wrong)
        assert refused(effect) == (wrong.session, Code.SESSION_EXPIRED)


def test_expiry_from_epoch_before_resume_is_ignored() -> None:
    shard = Shard0()
    session = shard.open()
    shard.apply(c.SessionResume(session, b"t", "n2", 1, 9))
    assert shard.apply(c.SessionClose(session, 1, "lost")) == []
    assert session in shard.machine[MetadataMachine].registry
    assert shard.apply(c.SessionClose(session, 2, "lost")) == [e.SessionGone(session, "lost")]
    assert shard.apply(c.SessionClose(session, 0, "bye")) == []


def test_exclusive_queues_are_deleted_with_their_session() -> None:
    shard = Shard0()
    session, other = shard.open(b"a"), shard.open(b"b")
    shard.apply(
        c.QueueDeclare(session, 1, 1, "mine", c.QueueFlag.EXCLUSIVE, False, None),
        c.QueueDeclare(session, 2, 1, "shared", 0, False, None),
        c.Bind(session, 3, 1, "mine", "amq.fanout", "", None),
    )
    mine = shard.machine[MetadataMachine].topology.queue_named("/", "mine")
    assert mine is not None and (mine.shard, mine.owner) == (MEMORY_SHARD, session)
    assert shard.machine[MetadataMachine].topology.route("/", "amq.fanout", "") == (
        (MEMORY_SHARD, mine.id),
    )
    assert shard.apply(c.SessionClose(session, 0, "bye")) == [
        e.QueueGone(mine.id, MEMORY_SHARD),
        e.SessionGone(session, "bye"),
        e.TopologyChanged(),
    ]
    assert shard.machine[MetadataMachine].topology.queue_named("/", "mine") is None
    assert shard.machine[MetadataMachine].topology.queue_named("/", "shared") is not None
    assert shard.machine[MetadataMachine].topology.route("/", "amq.fanout", "") == ()
    assert shard.machine[MetadataMachine].topology.owned_by(session) == ()
    assert other in shard.machine[MetadataMachine].registry


def test_operations_of_closed_session_are_rejected() -> None:
    shard = Shard0()
    session = shard.open()
    declare = c.QueueDeclare(session, 1, 1, "q", 0, False, None)
    shard.apply(declare)
    shard.apply(c.SessionClose(session, 0, "bye"))
    (effect,) = shard.apply(declare)
    assert isinstance(effect, e.Refuse) and effect.code == Code.SESSION_EXPIRED
    assert list(shard.machine.sessions) == []


def test_shard_time_is_monotonic() -> None:
    shard = Shard0()
    shard.apply(c.Tick(), now_ms=90)
    session = shard.apply(opening(b"t"), now_ms=40) and command_id(shard.index, 0)
    record = shard.machine[MetadataMachine].registry.get(session)
    assert record is not None and record.opened_ms == 90


def test_sessions_by_node_index_tracks_moves_and_survives_restore() -> None:
    shard = Shard0()
    first, second, third = (shard.open(token) for token in (b"a", b"b", b"c"))
    shard.apply(c.SessionResume(second, b"b", "n2", 1, 9))
    shard.apply(c.SessionResume(first, b"a", "n1", 1, 8))  # same node, different link
    shard.apply(c.SessionClose(third, 0, "bye"))
    registry = shard.machine[MetadataMachine].registry
    for _ in range(2):
        assert {node: list(registry.at(node)) for node in registry.nodes()} == {
            "n1": [first],
            "n2": [second],
        }
        registry.load(registry.state())
    assert not registry.at("n3")
