"""Feature levels, which gate new behavior until every node supports it.

Each node advertises its level in `PeerFrame.features`. The gate is necessary because a node stops
when it encounters an unknown command in the log.
"""

from __future__ import annotations

from enum import IntEnum


class Feature(IntEnum):
    """A feature level. Each level implies all lower levels, so add new features at the end."""

    USERS = 2  #: commands for users and security
    PAUSES = 3  #: pausing queues
    FEWER_HEARTBEATS = 4  #: `Leads` acts as the heartbeat for every shard
    CHOSEN_LEADERS = 5  #: `NodeDrain` and `LeadersChoose`
    ZONES = 6  #: `ZonesSet`, and placing replicas in different zones
    EVEN_COPIES = 7  #: `CopiesSpread`
    EVEN_START = 8  #: replicas are spread evenly at cluster creation or by `NodePromote`
    TASK_ENDS = 9  #: `Outcome.BEGUN` and `Outcome.ENDED`
    TASK_RECORDS = 10  #: `Settle.ends`, `WORKER_LOGGED` and the commands of `tasks.py`
    ALL_ENDS = 11  #: final states for tasks that are purged, dropped, expired or merged
    KEYS = 12  #: fairness keys and their limits
    LATE_CREATES = 13  #: policies also apply to a queue whose `QueueCreate` is still pending
    FAIR_SHARES = 14  #: task limits per virtual host; fair and exactly-once finalization
    EXEMPT_TASKS = 15  #: `keys.EXEMPT`: messages that no limit or hold applies to
    PASSWORD_COSTS = 16  #: `PasswordHash.cost`
    RECORDED_RUNS = 17  #: `RunRecord`: history rows for runs that no acknowledgement reports
    RESULT_EVICTION = 18  #: a full result store evicts its oldest results instead of rejecting
    PRESSURE = 19  #: `ResultsEvict`
    RESULT_ARCHIVE = 20  #: `ResultsSeal`, `ResultRecall`, and checkpoint format 2
    UNIQUE_TASKS = 21  #: `unique.UNIQUE_LOGGED`
    RELAY_IDS = 22  #: `deduplication.RELAY_LOGGED`
    SET_ASIDE = 23  #: the commands of `set_aside.py`
    WEBHOOKS = 24  #: the commands of `webhooks.py`
    ERASURE = 25  #: the commands of `erasure.py`, and checkpoint format 3
    TENANTS = 26  #: `KeyPurge` and `CountKeyRuns`
    OPEN_CHORDS = 27  #: `ListChords`
    QUEUE_HISTORY = 28  #: `ReadQueueHistory`
    TASK_LIST = 29  #: `ScanTasks`
    CALL_TIMES = 30  #: `UniqueCall.called_ms`
    REVOKED_AT_LIMIT = 31  #: a revoked task that exceeds the delivery limit is still finalized
    INTERRUPTIONS = 32  #: `ConsumersSuspend`, `RESEND_LOGGED`, `VerifyLock`, checkpoint format 4
    EXPECTED_ERRORS = 33  #: `EndState.EXPECTED`
    UNIQUE_SCOPES = 34  #: a unique ID applies per tenant, and `UniqueCall.joins_when_due`
    CACHE_KEYS = 35  #: `ListCached`


NEWEST = max(Feature)
NEVER_HELD = Feature.EVEN_START
"""Highest feature that may be used even while an operator holds back an upgrade.

Versions up to this level do not record which features they use, and these features reach the log
only at an operator's request.
"""
