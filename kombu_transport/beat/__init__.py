"""A `celery beat` scheduler with failover: `celery beat -S raftmq`."""

from kombu_transport.beat.scheduler import RaftMQScheduler

__all__ = ["RaftMQScheduler"]
