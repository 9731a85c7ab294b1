"""The status of a healthy cluster, which tests modify to trigger warnings."""

from broker.wire.status import NodeStatus, PeerStatus, QueueStatus, SessionStatus, ShardStatus

QUEUE = QueueStatus(
    vhost="/",
    name="shop/pay",
    shard=1,
    durable=True,
    exclusive=False,
    auto_delete=False,
    ready=0,
    checked_out=0,
    consumers=1,
)
SHARD = ShardStatus(shard=1, role="leader", leader="n1", term=3, commit=9, applied=9, last=9)
SESSION = SessionStatus(id=5, vhost="/", user="", node="n1", epoch=1, client={}, connected=True)
HEALTHY = NodeStatus(
    version="1.0",
    node="n1",
    boot=7,
    cluster="test",
    ready=True,
    reason="",
    peers=[PeerStatus(node="n2", connected=True)],
    shards=[SHARD],
    sessions=[SESSION] * 9,
    queues=[QUEUE],
    limits={"queues_max": 100, "results_per_shard_max": 1000},
)
