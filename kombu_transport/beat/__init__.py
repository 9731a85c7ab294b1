"""The scheduler for `celery beat -S raftmq`, of which several instances can run."""

from kombu_transport.beat.scheduler import RaftMQScheduler

__all__ = ["RaftMQScheduler"]
