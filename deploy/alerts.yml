# Rules for Prometheus, to be named under `rule_files`. `runbook` names the page that
# says what to do.
# The thresholds for queues are examples: set them to what your tasks may wait.
# Made by `make docs` from broker/findings/: change them there, or in a copy of this file.

groups:
  - name: raftmq
    rules:
      - alert: RaftMQClusterSilent
        expr: group by (job) (up == 0 and on (job, instance) max_over_time(raftmq_ready[7d])) unless on (job) raftmq_ready or on () absent(raftmq_ready)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "No node answers Prometheus: all are down, or refuse it. No other alarm works now."
          advice: Start nodes until a majority runs. If they run, check whether they refuse Prometheus.
          runbook: docs/runbook.md#prometheus-gets-no-answer

      - alert: RaftMQNodeSilent
        expr: up == 0 and on (job, instance) max_over_time(raftmq_ready[7d])
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not answer Prometheus: other alarms do not cover it."
          advice: Check whether it runs, and whether it refuses Prometheus.
          runbook: docs/runbook.md#prometheus-gets-no-answer

      - alert: RaftMQNodeNotReady
        expr: raftmq_ready == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: Clients of {{ $labels.instance }} wait; /ready says why.
          advice: Do not restart it, because a restart does not help.
          runbook: docs/runbook.md#a-node-is-not-ready

      - alert: RaftMQNoRoom
        expr: max_over_time(raftmq_no_room[2m]) == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is full and new messages are rejected; `raftmq status` has the cause."
          advice: Workers can still drain the backlog, and publishing resumes by itself.
          runbook: docs/runbook.md#a-disk-is-full

      - alert: RaftMQTasksFail
        expr: max by (job, vhost, task) (raftmq_task_failing_ratio) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Many runs of a task fail: {{ $labels.task }}."
          advice: See why with `raftmq task failures`, and run them again with `raftmq task again`.
          runbook: docs/runbook.md#tasks-fail

      - alert: RaftMQTaskCrashLoop
        expr: max by (job, vhost, task) (raftmq_task_recent_crashes) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A task keeps crashing its process: {{ $labels.task }}."
          advice: Find its arguments with `raftmq task history --state crashed`, and check the worker's memory.
          runbook: docs/runbook.md#a-task-crashes-or-keeps-retrying

      - alert: RaftMQTaskRetryStorm
        expr: max by (job, vhost, task) (raftmq_task_recent_retries) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A task is retried far more often than it finishes: {{ $labels.task }}."
          advice: See why with `raftmq task history --state retry`, and check what the task calls.
          runbook: docs/runbook.md#a-task-crashes-or-keeps-retrying

      - alert: RaftMQTasksSlower
        expr: max by (job, vhost, task) (raftmq_task_slowdown_ratio) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A task takes much longer than usual: {{ $labels.task }}."
          advice: See since when with `raftmq task numbers`, and check what the task calls.
          runbook: docs/runbook.md#tasks-are-slow

      - alert: RaftMQTasksLost
        expr: sum by (job) (increase(raftmq_lost_total[1h])) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} running tasks were lost with their workers in the last hour."
          advice: "Look at the log of the machine: often it had no memory left."
          runbook: docs/celery.md#lost-workers

      - alert: RaftMQWorkerDied
        expr: max by (job, vhost, worker) (raftmq_worker_gone) > 0
        labels: {severity: warning}
        annotations:
          summary: "A worker went away without a goodbye in the last hour: {{ $labels.worker }}."
          advice: Look at the log of the machine. If a deploy has killed it, give it more time to stop.
          runbook: docs/runbook.md#workers-die

      - alert: RaftMQShardWithoutLeader
        expr: max by (job, shard) (raftmq_raft_has_leader) == 0
        for: 10s
        labels: {severity: critical}
        annotations:
          summary: The queues of shard {{ $labels.shard }} stand still. Check that a majority of the nodes runs.
          advice: Start nodes until a majority runs.
          runbook: docs/runbook.md#most-nodes-are-down

      - alert: RaftMQPeerAway
        expr: raftmq_peer_connected == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has lost {{ $labels.peer }}: one more failure may stop the cluster."
          advice: Start the node again, or replace it if its machine is lost.
          runbook: docs/runbook.md#a-node-is-down

      - alert: RaftMQDiskSlow
        expr: rate(raftmq_commit_seconds_total[5m]) / rate(raftmq_commits_total[5m]) > 0.02
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The disk of {{ $labels.instance }} syncs slowly, and confirms may have to wait for it.
          advice: Move other work away from this disk.
          runbook: docs/runbook.md#publishing-is-slow

      - alert: RaftMQDiskStalled
        expr: raftmq_disk_stalled_seconds > 0
        for: 10s
        labels: {severity: critical}
        annotations:
          summary: A write to the disk of {{ $labels.instance }} does not end, so the node counts as down.
          advice: Check the disk and the kernel's log.
          runbook: docs/runbook.md#a-node-is-not-ready

      - alert: RaftMQLeadersChange
        expr: sum by (job) (increase(raftmq_elections_total[5m]) - increase(raftmq_handovers_total[5m])) >= 3 + count by (job) (max by (job, shard) (raftmq_raft_has_leader)) and on (job) min by (job) (raftmq_peer_connected) == 1
        labels: {severity: warning}
        annotations:
          summary: Shards of {{ $labels.job }} change their leaders although all nodes run.
          advice: Check whether the network or a machine stalls.
          runbook: docs/runbook.md#publishing-is-slow

      - alert: RaftMQRecordsDamaged
        expr: raftmq_damaged_records_total > 0
        labels: {severity: critical}
        annotations:
          summary: The data directory of {{ $labels.instance }} is damaged.
          advice: Stop this node and run `raftmq node repair`.
          runbook: docs/runbook.md#a-record-is-damaged

      - alert: RaftMQReplicasDiffer
        expr: raftmq_audits_different_total > 0
        labels: {severity: critical}
        annotations:
          summary: Replicas of a shard have different states; the log of {{ $labels.instance }} names them.
          advice: Replace the node that has stopped; if none has, restart none.
          runbook: docs/runbook.md#replicas-differ

      - alert: RaftMQDiskFills
        expr: raftmq_disk_free_ratio < 0.2
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The disk of {{ $labels.instance }} is nearly full; new messages will be rejected.
          advice: Free some space, or shrink the data file with `raftmq node compact`. Check all nodes.
          runbook: docs/runbook.md#a-disk-is-full

      - alert: RaftMQStoreFills
        expr: raftmq_store_free_ratio < 0.2
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The data file of {{ $labels.instance }} has nearly reached `--store-bytes-max`.
          advice: Consume or delete messages, or restart one node after the other with a higher limit.
          runbook: docs/runbook.md#a-disk-is-full

      - alert: RaftMQFullSoon
        expr: raftmq_full_in_seconds < 43200
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} will be full within 12 hours at this rate."
          advice: Find what grows with `raftmq doctor`.
          runbook: docs/runbook.md#a-disk-is-full

      - alert: RaftMQCpuThrottled
        expr: rate(raftmq_cpu_throttled_seconds_total[5m]) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A CPU limit keeps suspending {{ $labels.instance }}, which delays its clients.
          advice: Raise or remove the CPU limit of its container or systemd unit.
          runbook: docs/install.md#sizes

      - alert: RaftMQMemoryLow
        expr: raftmq_pressure_level{resource="memory"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is low on memory; new messages will be rejected."
          advice: Give the node more memory, or find what grows with `raftmq doctor`.
          runbook: docs/runbook.md#memory-is-full

      - alert: RaftMQFilesRunOut
        expr: raftmq_open_files / raftmq_open_files_max > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has nearly reached its limit of open files and connections."
          advice: Set a higher LimitNOFILE= in systemd, or --ulimit nofile= for a container.
          runbook: docs/operate.md#files-and-connections

      - alert: RaftMQQueueWaits
        expr: max by (job, vhost, queue) (raftmq_queue_oldest_message_age_seconds) > 3600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Messages wait in queue {{ $labels.queue }} for more than an hour.
          advice: Start more workers, or look for tasks that hang.
          runbook: docs/runbook.md#a-queue-grows

      - alert: RaftMQQueueWithoutConsumers
        expr: max by (job, vhost, queue) (raftmq_queue_messages{state="ready"}) > 0 and max by (job, vhost, queue) (raftmq_queue_consumers) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: No consumer takes the messages in queue {{ $labels.queue }}.
          advice: Start a worker that consumes from there.
          runbook: docs/runbook.md#a-queue-grows

      - alert: RaftMQQueuePaused
        expr: max by (job, vhost, queue) (raftmq_queue_paused) == 1 and max by (job, vhost, queue) (raftmq_queue_messages{state="ready"}) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: Messages wait in queue {{ $labels.queue }}, because it is paused.
          advice: Let it deliver again with `raftmq queue resume`.
          runbook: docs/runbook.md#a-queue-is-paused

      - alert: RaftMQKeyFloods
        expr: max by (job, vhost, queue, key) (raftmq_key_messages{state="ready", key!=""}) >= 1000 >= on (job, vhost, queue) group_left () 0.8 * max by (job, vhost, queue) (raftmq_queue_messages{state="ready"})
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Key {{ $labels.key }} has most of the messages in queue {{ $labels.queue }}.
          advice: Look at it with `raftmq queue keys`; the other keys still get their turns.
          runbook: docs/keys.md#look

      - alert: RaftMQMessagesParked
        expr: max by (job, vhost, queue) (raftmq_queue_messages{state="parked"}) > 0
        labels: {severity: warning}
        annotations:
          summary: Messages died in queue {{ $labels.queue }}, and no dead-letter exchange takes them.
          advice: Find out why they died, then requeue or delete them.
          runbook: docs/runbook.md#messages-are-dead

      - alert: RaftMQMessagesCannotLeave
        expr: max by (job, vhost, queue) (raftmq_queue_messages{state="departing"}) > 0 and on (job) min by (job) (max by (job, shard) (raftmq_raft_has_leader)) == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Messages cannot leave queue {{ $labels.queue }}, because the shard of another has no leader.
          advice: Start nodes until a majority runs.
          runbook: docs/runbook.md#most-nodes-are-down

      - alert: RaftMQClientsLost
        expr: sum by (job) (raftmq_sessions{state="lost"}) / sum by (job) (raftmq_sessions) > 0.1 and on (job) sum by (job) (raftmq_sessions{state="lost"}) > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Many clients of {{ $labels.job }} have lost their connection.
          advice: Check the network between the clients and the nodes.
          runbook: docs/runbook.md#a-task-ran-twice

      - alert: RaftMQCertificateExpires
        expr: raftmq_certificate_expires_seconds < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: The certificate of {{ $labels.instance }} expires in less than two weeks.
          advice: Renew it.
          runbook: docs/security.md#renew-a-certificate

      - alert: RaftMQOpenToEverybody
        expr: raftmq_open_to_everybody == 1
        labels: {severity: warning}
        annotations:
          summary: Anyone who can reach {{ $labels.instance }} can use it.
          advice: Switch security on, or let the node listen only on its own machine.
          runbook: docs/security.md#nodes-that-are-open-to-everybody

      - alert: RaftMQSnapshotsFail
        expr: increase(raftmq_snapshots_failed_total[1h]) >= 3
        labels: {severity: warning}
        annotations:
          summary: Copies of data from {{ $labels.instance }} do not arrive.
          advice: Check the network between the nodes.
          runbook: docs/runbook.md#a-node-does-not-catch-up

      - alert: RaftMQLimitNear
        expr: (max by (job) (raftmq_results) / on (job) group_right max by (job, limit) (raftmq_limit{limit="results_per_shard_max"}) or max by (job) (raftmq_locks) / on (job) group_right max by (job, limit) (raftmq_limit{limit="locks_per_shard_max"}) or max by (job) (raftmq_cache_keys) / on (job) group_right max by (job, limit) (raftmq_limit{limit="cache_keys_per_shard_max"}) or max by (job) (raftmq_queues) / on (job) group_right max by (job, limit) (raftmq_limit{limit="queues_max"}) or sum by (job) (raftmq_sessions) / on (job) group_right max by (job, limit) (raftmq_limit{limit="sessions_max"})) >= 0.9
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} has nearly reached the limit {{ $labels.limit }}."
          advice: Use shorter times to live, or raise it with `raftmq cluster limits`.
          runbook: docs/operate.md#limits

      - alert: RaftMQLocksWait
        expr: sum by (job) (raftmq_lock_waiters) - sum by (job) (raftmq_lock_waiters offset 5m) >= 20
        labels: {severity: warning}
        annotations:
          summary: More and more callers wait for locks of {{ $labels.job }}.
          advice: See who has the locks with `raftmq lock list --waiting`.
          runbook: docs/runbook.md#a-lock-is-not-released

      - alert: RaftMQCacheWritesWait
        expr: sum by (job) (increase(raftmq_cache_lapses_total[5m])) >= 10
        labels: {severity: warning}
        annotations:
          summary: Writes to caches of {{ $labels.job }} wait for clients that do not answer.
          advice: Look for programs that stop without closing their client.
          runbook: docs/runbook.md#writes-to-the-cache-are-slow

      - alert: RaftMQVersionsDiffer
        expr: count by (job) (count by (job, version) (raftmq_build_info)) > 1
        for: 1d
        labels: {severity: warning}
        annotations:
          summary: Nodes of {{ $labels.job }} have run several versions for a day.
          advice: Upgrade all.
          runbook: docs/operate.md#upgrade
