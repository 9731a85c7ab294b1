"""The incidents: at least one for each section of the runbook."""

from collections.abc import Callable, Iterator, Mapping
from typing import NamedTuple

from tests.end_to_end.incidents import of_applications as apps
from tests.end_to_end.incidents import of_nodes as nodes
from tests.end_to_end.incidents.deployment import Deployment
from tests.support.link import PROXY_HOST


class Incident(NamedTuple):
    scenario: Callable[[Deployment], Iterator[None]]  #: causes it, yields, and applies the fix
    checks: str = ""  #: the health checks that every channel must report, separated by spaces
    optional: str = ""  #: side effects that a channel may report too; any other warning is an error
    link: str = ""  #: the section that the first check links to, if it is not the incident's own
    no_webhook: str = ""  #: why the webhook cannot report it, so that the heartbeat must stop
    undetectable: str = ""  #: why no node can detect it; the scenario checks what reports it
    size: int = 1  #: number of nodes
    settings: Mapping[str, object] = {}  #: of the nodes
    prepare: Callable[[Deployment], None] = lambda site: None  #: runs before the nodes start

    @property
    def name(self) -> str:
        return self.scenario.__name__


NO_MAJORITY = "only the leader of shard 0 sends notifications"
AWAY = "RaftMQPeerAway"
OUTAGE = "RaftMQShardWithoutLeader RaftMQNodeNotReady"
UNCONSUMED = "RaftMQQueueWithoutConsumers"
CRASHED = f"RaftMQWorkerDied {UNCONSUMED}"
LOGINS = {"admin_password": "password-of-admin"}
PROXIED = {"advertise_host": PROXY_HOST}
SCRUBS = {"scrub_pass_ms": 500}

INCIDENTS: dict[str, list[Incident]] = {
    "Publishing fails": [
        Incident(apps.blocked_port, undetectable="the client reaches no node, and raises an error"),
        Incident(apps.full_queue, "RaftMQQueueLimitNear", UNCONSUMED, link="Cluster limits"),
    ],
    "Publishing is slow": [
        Incident(nodes.slow_disk, "RaftMQDiskSlow", prepare=nodes.with_measured_disks),
    ],
    "Tasks are failing": [Incident(apps.failing_task, "RaftMQTasksFail")],
    "Tasks are slow": [Incident(apps.slow_task, "RaftMQTasksSlower")],
    "A task hangs": [Incident(apps.hung_task, "RaftMQTaskHung")],
    "A chord is stalled": [Incident(apps.stalled_chord, "RaftMQChordStalled", CRASHED)],
    "A task crashes or keeps retrying": [
        Incident(apps.crash_loop, "RaftMQTaskCrashLoop"),
        Incident(apps.retry_storm, "RaftMQTaskRetryStorm"),
    ],
    "A worker lacks a feature": [Incident(apps.unsupported_celery, "RaftMQWorkerFeatureMissing")],
    "Tasks were lost": [Incident(apps.killed_process, "RaftMQLostTasksKept")],
    "Workers are lost": [
        Incident(apps.killed_worker, "RaftMQWorkerDied", UNCONSUMED),
        Incident(apps.killed_worker_after_a_mute, "RaftMQWorkerDied"),
        Incident(apps.early_acknowledgement, "RaftMQTasksLost", link="Worker crashes"),
    ],
    "Periodic tasks are overdue": [
        Incident(apps.stored_entry_without_scheduler, "overdue_schedules"),
        Incident(apps.dead_scheduler, "overdue_schedules"),
        Incident(apps.retired_scheduler, "overdue_schedules"),
    ],
    "A scheduled job failed": [
        Incident(apps.failed_nightly_workflow, "failed_schedules"),
        Incident(apps.jobs_without_history, "unchecked_schedules"),
    ],
    "Celery settings": [
        Incident(apps.replaced_scheduler, undetectable="only the application has this setting"),
        Incident(apps.unsafe_settings, undetectable="only the application has them"),
    ],
    "A task ran twice": [
        Incident(apps.disconnected_workers, "RaftMQClientsLost", settings=PROXIED)
    ],
    "Workers reconnect through a load balancer": [
        Incident(
            apps.restarted_load_balancer,
            "RaftMQWorkerDied",
            UNCONSUMED,
            link="Workers are lost",
            settings=PROXIED,
        ),
    ],
    "A task did not run": [Incident(apps.misspelled_queue, UNCONSUMED, link="A queue is growing")],
    "A queue is growing": [Incident(apps.backlog, "RaftMQQueueWaits", UNCONSUMED)],
    "Tasks are set aside": [
        Incident(apps.unregistered_task, "RaftMQTaskUnregistered"),
        Incident(apps.incompatible_call, "RaftMQTaskArgumentsRejected"),
        Incident(apps.paused_task, "RaftMQPausedTaskWaits"),
    ],
    "A queue is paused": [Incident(apps.paused_queue, "RaftMQQueuePaused")],
    "Tasks are unroutable": [Incident(apps.missing_binding, "RaftMQTasksUnroutable")],
    "Messages are parked": [Incident(apps.parked_message, "RaftMQMessagesParked", size=5)],
    "A node is not ready": [
        Incident(
            nodes.stalled_disk,
            "RaftMQDiskStalled",
            AWAY,
            size=3,
            settings={"write_thread_us": 0},
            prepare=nodes.with_faulty_disks,
        ),
    ],
    "A node is down": [
        Incident(nodes.killed_node, AWAY, size=3),
        Incident(
            nodes.empty_disk_without_auto_repair, AWAY, size=3, settings={"no_auto_repair": 1}
        ),
    ],
    "A node does not catch up": [
        Incident(
            nodes.slow_snapshot,
            "RaftMQNodeNotReady",
            size=3,
            settings={
                "replay_commands_max": 80,
                "log_bytes_max": 100_000,
                "snapshot_bytes_per_s": 10_000,
                "snapshot_part_bytes": 5000,
            },
        ),
    ],
    "A rebuild cannot start": [
        Incident(
            nodes.peers_without_auto_repair,
            "RaftMQRebuildBlocked",
            size=3,
            settings={"no_auto_repair": 1},
        ),
    ],
    "A volume was mounted late": [
        Incident(nodes.rebuilt_beside_volume, "RaftMQNodeRebuilt", size=3),
        Incident(
            nodes.new_cluster_beside_volume,
            "RaftMQDataHidden",
            no_webhook="the URL is stored on the missing volume",
        ),
    ],
    "Disks were cloned": [Incident(nodes.cloned_disk, "RaftMQNodeCloned", size=3)],
    "All nodes were restored from snapshots": [
        Incident(
            nodes.snapshots_of_different_moments,
            f"RaftMQRebuildBlocked {OUTAGE}",
            no_webhook=NO_MAJORITY,
            size=3,
        ),
    ],
    "Delivery is paused after a restore": [Incident(nodes.paused_restore, "restore_pause")],
    "Most nodes are down": [
        Incident(nodes.killed_majority, f"{OUTAGE} {AWAY}", no_webhook=NO_MAJORITY, size=3),
    ],
    "Prometheus cannot scrape a node": [
        Incident(
            nodes.scrape_without_login,
            undetectable="the node is healthy, and Prometheus alerts on its own failed request",
            settings=LOGINS,
        ),
    ],
    "The cluster file is lost": [
        Incident(nodes.lost_cluster_file, undetectable="no node reads the file"),
    ],
    "Most disks are lost": [
        Incident(
            nodes.lost_majority,
            f"RaftMQRebuildBlocked {OUTAGE}",
            link="A rebuild cannot start",
            no_webhook=NO_MAJORITY,
            size=3,
        ),
    ],
    "A disk is full": [
        Incident(
            nodes.full_data_file, "RaftMQNoRoom", UNCONSUMED, settings={"store_bytes_max": 16 << 20}
        ),
        Incident(nodes.too_many_results, "RaftMQNoRoom", "RaftMQLimitNear"),
        Incident(
            nodes.one_full_disk,
            "RaftMQNodeStandsAside",
            "RaftMQDiskFills",  # if the webhook announced it first, it lasts until the node is back
            size=3,
            prepare=nodes.with_small_disk,
        ),
    ],
    "Memory is full": [Incident(nodes.too_little_memory, "RaftMQNoRoom")],
    "A backup failed or is overdue": [
        Incident(nodes.stopped_backups, "RaftMQBackupMissed"),
        Incident(nodes.failing_backup_copy, "RaftMQBackupMissed"),
    ],
    "Renew a certificate": [Incident(nodes.expiring_ca, "RaftMQCertificateExpires")],
    "A background job has failed": [
        Incident(nodes.failed_password_check, "RaftMQBackgroundJobFailed", settings=LOGINS),
        Incident(
            nodes.failed_webhook_monitor,
            "RaftMQBackgroundJobFailed",
            no_webhook="the failed job is the one that sends notifications",
        ),
    ],
    "A record is corrupted": [
        Incident(nodes.corrupted_replica, "RaftMQNodeRebuilt", size=3, settings=SCRUBS),
        Incident(nodes.corrupted_single_node, "RaftMQRecordsDamaged", settings=SCRUBS),
    ],
    "Replicas have diverged": [
        Incident(
            nodes.diverged_replica,
            f"RaftMQReplicasDiffer {AWAY}",
            size=3,
            settings={"audit_ms": 500},
            prepare=nodes.with_faulty_state_machine,
        ),
    ],
    "The cluster has forked": [
        Incident(nodes.rolled_back_majority, "RaftMQClusterForked", AWAY, size=3)
    ],
    "A clock is wrong": [
        Incident(nodes.clock_ahead, "clock_skew", size=3, prepare=nodes.with_separate_clock),
        Incident(nodes.clock_set_back, "RaftMQTimeStopped"),
    ],
    "A lock is not released": [Incident(apps.hung_lock_holder, "RaftMQLocksWait")],
    "Cache writes are slow": [
        Incident(apps.stalled_cache_readers, "RaftMQCacheWritesWait", settings=PROXIED)
    ],
}
"""By the heading of the manual's section with the fix."""

REGULAR = {
    *(apps.failing_task, apps.hung_task, apps.crash_loop, apps.killed_worker_after_a_mute),
    *(apps.dead_scheduler, apps.failed_nightly_workflow, apps.backlog, apps.parked_message),
    apps.stalled_chord,
    *(nodes.killed_node, nodes.slow_snapshot, nodes.snapshots_of_different_moments),
    *(nodes.diverged_replica, nodes.clock_ahead, nodes.too_little_memory),
    *(nodes.failed_password_check, nodes.failed_webhook_monitor),
    *(nodes.stopped_backups, nodes.failing_backup_copy, nodes.expiring_ca),
}
"""The scenarios of the integration suite, which has three minutes for them. The rest are `long`."""
