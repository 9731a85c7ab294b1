"""A `celery beat` scheduler with failover: `celery beat -S raftmq`.

Start with `scheduler.py`. `election.py` picks the active scheduler, `due.py` calculates when an
entry is due, and `sender.py` publishes each run once. `api.py` changes entries at run time.
"""

from kombu_transport.beat.scheduler import RaftMQScheduler

__all__ = ["RaftMQScheduler"]
