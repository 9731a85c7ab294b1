"""The promises of the README and the guarantees page, with the tests that assert them.

List a test only if it would fail when the promise is broken. Simulation and chaos tests assert
through the invariants that their runs check. A quotation omits a figure that its tests do not
check, such as a default timeout that they shorten.
"""

PROMISES: dict[str, dict[str, list[str]]] = {
    "README.md": {
        "fails no running task and repeats none": [
            "tests/kombu_transport/interruptions/test_matrix.py::test_silent_worker_outlasts_session_grace",
            "tests/kombu_transport/interruptions/test_matrix.py::test_interruption_only_delays_tasks",
            "tests/kombu_transport/interruptions/test_matrix.py::test_busy_worker_with_recommended_settings_repeats_no_task",
        ],
        "after 15 s without the cluster, it raises an error": [
            "tests/kombu_transport/publishing/test_deadlines.py::test_deadline_follows_explicit_settings",
            "tests/kombu_transport/interruptions/test_producers.py::test_calls_fail_fast_after_first_deadline_and_recover",
        ],
        "two commands start a cluster with TLS, logins and nightly backups": [
            "tests/systemd/test_clusters.py::test_two_commands_give_secured_cluster_that_survives_reboot",
        ],
        "that are overdue or have failed": [
            "tests/end_to_end/incidents/test_incidents.py::test_incident_is_reported_until_it_is_fixed",
        ],
        "A `delay()` that returns has queued its task once": [
            "tests/kombu_transport/interruptions/test_producers.py::test_call_that_outlives_its_session_queues_once"
        ],
        "a task is on at least two disks when `delay()` returns": [
            "tests/simulation/test_levels.py::test_invariants_hold_under_faults",
            "tests/end_to_end/failover/test_failures.py::test_killed_node_causes_no_loss_or_duplicates",
            "tests/simulation/test_simulation.py::test_faults_never_lose_or_duplicate_messages",
            "tests/simulation/test_simulation.py::test_detects_commit_without_quorum",
            "tests/end_to_end/storage/test_disk_error.py::test_disk_error_stops_node_without_confirming_failed_write",
        ],
        "any one node can fail without stopping your workers": [
            "tests/end_to_end/failover/test_long_tasks.py::test_long_task_survives_restart_or_loss_of_node_serving_its_worker",
            "tests/kombu_transport/results/test_failover.py::test_get_and_chord_survive_node_failures",
        ],
        "A node whose disk is lost or damaged [rebuilds itself]": [
            "tests/simulation/test_levels.py::test_invariants_hold_under_faults",
            "tests/end_to_end/storage/test_rebuilds.py::test_each_node_in_turn_is_rebuilt_without_a_command",
        ],
        "A task that is lost with its worker fails, and is [kept]": [
            "tests/kombu_transport/worker/failures/test_kept_tasks.py::test_task_of_ended_worker_fails_and_is_kept",
            "tests/kombu_transport/worker/failures/test_kept_tasks.py::test_task_of_killed_process_fails_and_is_kept",
        ],
        "upgrade without downtime": [
            "tests/upgrade/test_rolling.py::test_tasks_keep_running_during_upgrade_with_deploy_files",
        ],
        "continue from a task checkpoint after a deploy": [
            "tests/kombu_transport/app/test_resumable.py::test_interruption_is_recorded_and_uses_up_no_limit",
            "tests/kombu_transport/app/test_resumable.py::test_chord_part_survives_five_deploys_a_kill_and_a_leader_change",
        ],
        "also runs on [a single server]": [
            "tests/end_to_end/cluster/test_growth.py::test_cluster_grows_from_one_node_to_three_and_back_under_load",
        ],
        "kill a node under load and count the lost tasks": [
            "tests/end_to_end/cli/test_demo.py::test_demo_loses_no_task_and_runs_none_twice",
        ],
        "start a local three-node cluster": [
            "tests/end_to_end/cli/test_cli.py::test_dev_cluster_serves_until_interrupted",
        ],
        "uvx --from git+URL raftmq demo": [
            "tests/end_to_end/guides/test_readme.py::test_demo_runs_from_git_url",
        ],
        "It prints `5`": [
            "tests/end_to_end/guides/test_readme.py::test_readme_example_prints_the_sum",
        ],
        "the others take over within about two seconds": [
            "tests/broker/core/cluster/test_idle.py::test_silent_leader_in_idle_cluster_is_replaced",
        ],
        "no confirmed task or result is lost": [
            "tests/chaos/combined/test_combined.py::test_features_keep_their_promises_together_under_faults",
            "tests/kombu_transport/results/test_failover.py::test_get_and_chord_survive_node_failures",
            "tests/end_to_end/failover/test_failures.py::test_killed_node_causes_no_loss_or_duplicates",
            "tests/end_to_end/tasks/test_results.py::test_final_results_persist_and_reach_watchers_while_nodes_are_killed",
        ],
        "pause for about 5 s": [
            "tests/broker/client/session/test_wakeups.py::test_client_leaves_silent_node_after_three_and_a_half_seconds",
            "tests/broker/test_failure_guarantees.py::test_subscriber_lost_with_its_node_blocks_publisher_at_most_five_seconds",
        ],
        "A task is not redelivered just because it runs": [
            "tests/end_to_end/failover/test_long_tasks.py::test_long_task_survives_tcp_connection_reset",
            "tests/end_to_end/failover/test_long_tasks.py::test_long_task_survives_repeated_leader_failover",
        ],
        "Tasks with an ETA wait on disk instead of in worker memory": [
            "tests/kombu_transport/test_eta.py::test_scheduled_tasks_use_no_worker_memory_or_prefetch_slot",
            "tests/end_to_end/queues/test_dead_letters.py::test_etas_and_ttls_survive_full_cluster_restart",
        ],
        "never starts a task twice by itself": [
            "tests/kombu_transport/worker/failures/test_kept_tasks.py::test_task_of_killed_process_fails_and_is_kept",
            "tests/kombu_transport/interruptions/test_committed_starts.py::test_cut_off_worker_starts_no_prefetched_task",
            "tests/kombu_transport/worker/failures/test_kept_tasks.py::test_task_of_ended_worker_fails_and_is_kept",
        ],
        "A task that is lost with its worker fails": [
            "tests/kombu_transport/worker/failures/test_kept_tasks.py::test_task_of_killed_process_fails_and_is_kept",
            "tests/kombu_transport/worker/failures/test_kept_tasks.py::test_task_of_ended_worker_fails_and_is_kept",
        ],
        "it runs again instead": [
            "tests/kombu_transport/lifecycle/test_matrix.py::test_failed_and_crashed_tasks_reach_final_state",
            "tests/kombu_transport/worker/failures/test_kept_tasks.py::test_late_acknowledged_task_runs_once_more_unless_configured",
        ],
        "Every task reaches a final state": [
            "tests/kombu_transport/lifecycle/test_matrix.py::test_failed_and_crashed_tasks_reach_final_state",
            "tests/kombu_transport/lifecycle/test_matrix.py::test_matrix_cell_satisfies_task_lifecycle_invariants",
            "tests/chaos/test_chaos.py::test_every_task_is_finalized_while_workers_and_nodes_are_killed",
        ],
        "`get()` returns, errbacks run and chords do not hang": [
            "tests/chaos/combined/test_combined.py::test_features_keep_their_promises_together_under_faults",
            "tests/kombu_transport/lifecycle/test_matrix.py::test_failed_and_crashed_tasks_reach_final_state",
            "tests/kombu_transport/lifecycle/test_matrix.py::test_matrix_cell_satisfies_task_lifecycle_invariants",
        ],
        "of its chain or chord are queued only once": [
            "tests/kombu_transport/interruptions/test_steps_once.py::test_rest_of_a_chain_runs_once",
            "tests/kombu_transport/interruptions/test_steps_once.py::test_body_runs_once_after_a_crash_around_its_publish",
        ],
        "which share one event loop": [
            "tests/kombu_transport/async_tasks/test_decorator.py::test_runs_share_a_loop_and_keep_their_own_request"
        ],
        "instead of waiting behind one customer's backlog": [
            "tests/kombu_transport/test_keys.py::test_flood_from_one_key_does_not_delay_other_keys",
        ],
        "Global rate and concurrency limits": [
            "tests/kombu_transport/test_keys.py::test_concurrency_limit_applies_across_workers",
            "tests/kombu_transport/test_keys.py::test_rate_limit_is_enforced_across_leader_failures",
            "tests/simulation/keys/test_keys.py::test_fair_scheduling_and_limits_hold_under_faults",
        ],
        "across all workers, per queue or per tenant": [
            "tests/kombu_transport/test_keys.py::test_concurrency_limit_applies_across_workers",
            "tests/kombu_transport/test_keys.py::test_rate_limit_is_enforced_across_leader_failures",
            "tests/simulation/keys/test_keys.py::test_fair_scheduling_and_limits_hold_under_faults",
        ],
        "merge repeated calls": [
            "tests/kombu_transport/app/test_unique.py::test_chord_parts_with_same_id_run_once_and_both_count",
            "tests/kombu_transport/app/test_unique.py::test_thousand_calls_during_one_run_cause_one_more_run",
        ],
        "can change at run time": [
            "tests/kombu_transport/beat/test_in_workers.py::test_running_worker_follows_changes_to_the_schedule",
            "tests/kombu_transport/beat/test_stored_entries.py::test_entry_is_sent_in_its_time_zone_until_it_is_paused",
        ],
        "queues a task only if its database transaction commits": [
            "tests/kombu_transport/outbox/test_outbox.py::test_outbox_queues_only_committed_tasks",
            "tests/kombu_transport/outbox/test_outbox.py::test_outbox_passes_checks",
        ],
        "goes to a worker that has it": [
            "tests/kombu_transport/lifecycle/test_combined_features.py::test_safe_defaults_lets_unknown_task_wait_unless_set",
            "tests/chaos/combined/test_combined.py::test_features_keep_their_promises_together_under_faults",
            "tests/kombu_transport/worker/deploys/test_declining.py::test_deploy_and_rollback_with_web_tier_ahead_fail_no_task",
        ],
        "resume it gradually": [
            "tests/kombu_transport/worker/deploys/test_declining.py::test_paused_task_waits_and_resumes_at_given_rate",
        ],
        "reports failing and hung tasks": [
            "tests/end_to_end/monitoring/test_webhooks.py::test_hung_and_failing_tasks_are_reported",
            "tests/broker/health/test_announcements.py::test_every_subject_has_its_own_warning_without_personal_data",
            "tests/broker/health/test_hung_tasks.py::test_warning_keeps_its_identity_while_runs_change",
            "tests/end_to_end/monitoring/test_webhooks.py::test_warning_is_reported_once_across_failover_and_restart",
        ],
        "`raftmq task failures` groups failures by cause": [
            "tests/end_to_end/tasks/test_history.py::test_failures_are_filtered_by_deploy_marker",
        ],
        "`raftmq task retry` runs them again": [
            "tests/end_to_end/tasks/test_history.py::test_concurrent_retries_run_each_failed_task_once",
        ],
        "serves a dashboard": [
            "tests/end_to_end/guides/test_readme.py::test_every_node_serves_the_dashboard",
            "tests/broker/http/test_files.py::test_index_serves_html_to_browsers_and_json_to_others",
        ],
        "a highly available scheduler": [
            "tests/kombu_transport/beat/test_failover.py::test_each_run_is_sent_once_despite_killed_and_suspended_schedulers",
            "tests/kombu_transport/beat/test_failover.py::test_each_run_is_sent_once_despite_node_failure",
        ],
        "distributed locks and a consistent cache": [
            "tests/end_to_end/locks/test_locks.py::test_holders_and_waiters_survive_leader_failover",
            "tests/end_to_end/cache/test_cache.py::test_cached_copies_stay_consistent_across_leader_failover",
            "tests/chaos/test_chaos.py::test_locks_stay_safe_while_nodes_and_holders_are_killed_and_stopped",
            "tests/chaos/cache/test_cache.py::test_no_stale_reads_while_nodes_and_clients_are_killed_and_stopped",
        ],
        "It is tested with Celery 5.7": [
            "tests/kombu_transport/lifecycle/test_matrix.py::test_failed_and_crashed_tasks_reach_final_state",
            "tests/kombu_transport/lifecycle/test_matrix.py::test_matrix_cell_satisfies_task_lifecycle_invariants",
        ],
        "keep the APIs and data formats": [
            "tests/upgrade/test_surface.py::test_released_api_has_no_breaking_changes",
            "tests/upgrade/test_old_data.py::test_messages_are_preserved_in_order",
            "tests/upgrade/test_rolling.py::test_rolling_upgrade_does_not_lose_duplicate_or_reorder_messages",
        ],
    },
    "docs/reference/guarantees.md": {
        "fails no running task and repeats none": [
            "tests/kombu_transport/interruptions/test_matrix.py::test_silent_worker_outlasts_session_grace",
            "tests/kombu_transport/interruptions/test_matrix.py::test_interruption_only_delays_tasks",
            "tests/kombu_transport/interruptions/test_matrix.py::test_busy_worker_with_recommended_settings_repeats_no_task",
        ],
        "A `delay()` that returns has queued its task once": [
            "tests/kombu_transport/interruptions/test_producers.py::test_call_that_outlives_its_session_queues_once"
        ],
        "repeats at most the task that crashed": [
            "tests/kombu_transport/interruptions/test_steps_once.py::test_rest_of_a_chain_runs_once",
            "tests/kombu_transport/interruptions/test_steps_once.py::test_body_runs_once_after_a_crash_around_its_publish",
        ],
        "either its errbacks or its successors": [
            "tests/kombu_transport/interruptions/test_one_outcome.py::test_run_that_was_reported_lost_sends_no_successor",
            "tests/kombu_transport/interruptions/test_one_outcome.py::test_crash_after_claim_continues_workflow_once",
        ],
        "it gets no new tasks": [
            "tests/kombu_transport/interruptions/test_workers.py::test_replacement_works_beside_unresponsive_worker"
        ],
        "the retries, chain steps and chord bodies that workers send": [
            "tests/kombu_transport/interruptions/test_producers.py::test_follow_up_that_outlives_its_session_queues_once"
        ],
        "A task that matches no binding is": [
            "tests/kombu_transport/interruptions/test_stranded_tasks.py::test_unroutable_task_is_kept_reported_and_redriven"
        ],
        "Time without a majority counts against no grace period": [
            "tests/broker/core/sessions/test_interruptions.py::test_time_without_majority_does_not_count"
        ],
        "it survives the loss of one node": [
            "tests/simulation/test_simulation.py::test_faults_never_lose_or_duplicate_messages",
            "tests/end_to_end/failover/test_failures.py::test_killed_node_causes_no_loss_or_duplicates",
            "tests/end_to_end/cluster/test_snapshots.py::test_replacement_node_receives_all_data_by_snapshot",
        ],
        "So do results, chords, scheduled messages, dead letters, deduplication IDs": [
            "tests/end_to_end/tasks/test_results.py::test_final_results_persist_and_reach_watchers_while_nodes_are_killed",
            "tests/kombu_transport/results/test_failover.py::test_get_and_chord_survive_node_failures",
            "tests/end_to_end/queues/test_dead_letters.py::test_etas_and_ttls_survive_full_cluster_restart",
            "tests/end_to_end/queues/test_dead_letters.py::test_dead_letters_arrive_exactly_once_while_leaders_are_killed",
            "tests/broker/core/sessions/test_idempotency.py::test_deduplication_ids_survive_snapshot_restore",
        ],
        "exchanges, bindings, policies, locks and cached values": [
            "tests/end_to_end/backups/test_backup.py::test_cluster_is_restored_from_backup_and_from_last_surviving_disk",
            "tests/upgrade/test_cluster_directories.py::test_bindings_priorities_policies_and_deduplication_still_apply",
            "tests/end_to_end/locks/test_locks.py::test_holders_and_waiters_survive_leader_failover",
            "tests/end_to_end/cache/test_cache.py::test_cached_copies_stay_consistent_across_leader_failover",
        ],
        "redelivered only if its consumer requeues it or loses its session": [
            "tests/simulation/test_simulation.py::test_faults_never_lose_or_duplicate_messages",
            "tests/end_to_end/failover/test_sessions.py::test_in_flight_deliveries_survive_loss_of_clients_node",
        ],
        "An exclusive lock has one valid holder at a time": [
            "tests/simulation/locks/test_locks.py::test_lock_invariants_hold_under_faults",
            "tests/chaos/test_chaos.py::test_locks_stay_safe_while_nodes_and_holders_are_killed_and_stopped",
        ],
        "the cache returns only current values": [
            "tests/chaos/cache/test_cache.py::test_no_stale_reads_while_nodes_and_clients_are_killed_and_stopped",
            "tests/end_to_end/cache/test_cache.py::test_write_waits_for_lease_of_suspended_reader_to_prevent_stale_read",
        ],
        "A node crashes or stops responding": [
            "tests/end_to_end/failover/test_failures.py::test_killed_node_causes_no_loss_or_duplicates",
            "tests/end_to_end/failover/test_stalls.py::test_stalled_leader_is_replaced_and_serves_nothing_stale",
        ],
        "A third node relays after 2 to 3 s": [
            "tests/broker/core/cluster/test_detours.py::test_client_keeps_working_when_link_to_queue_leader_is_down",
        ],
        "Nothing is redelivered": [
            "tests/end_to_end/failover/test_sessions.py::test_in_flight_deliveries_survive_loss_of_clients_node",
            "tests/end_to_end/failover/test_long_tasks.py::test_long_task_survives_tcp_connection_reset",
        ],
        "Its messages are redelivered | Deleted": [
            "tests/end_to_end/failover/test_sessions.py::test_messages_are_requeued_on_close_or_after_grace_period",
            "tests/broker/core/metadata/test_sessions.py::test_exclusive_queues_are_deleted_with_their_session",
        ],
        "Nothing is confirmed until one returns": [
            "tests/simulation/test_simulation.py::test_faults_never_lose_or_duplicate_messages",
            "tests/simulation/test_simulation.py::test_detects_commit_without_quorum",
        ],
        "unresponsive node | Emptied on that node": [
            "tests/broker/test_failure_guarantees.py::test_crash_empties_only_exclusive_queues_of_that_node",
        ],
        "2 to 3 s | Kept": [
            "tests/broker/test_failure_guarantees.py::test_broken_link_keeps_exclusive_queue",
        ],
        "Emptied if it changes nodes": [
            "tests/broker/test_failure_guarantees.py::test_reconnect_empties_exclusive_queue_only_on_another_node",
        ],
        "Declarations wait too": [
            "tests/broker/test_failure_guarantees.py::test_publishes_and_declarations_wait_for_a_majority",
        ],
        "on restart | Emptied": [
            "tests/broker/test_failure_guarantees.py::test_crash_empties_only_exclusive_queues_of_that_node",
        ],
        "The cluster recovers on restart": [
            "tests/end_to_end/failover/test_failures.py::test_backlog_survives_shutdown_or_crash_of_all_nodes",
            "tests/raftlog/store/test_journal.py::test_acknowledged_writes_survive_power_loss",
        ],
        "One node's disk or memory fills up": [
            "tests/end_to_end/storage/test_one_full_node.py::test_full_node_stands_aside_and_resumes",
            "tests/end_to_end/storage/test_last_byte.py::test_failed_write_does_not_end_process",
        ],
        "No majority has free disk space and memory": [
            "tests/end_to_end/storage/test_disk_full.py::test_cluster_with_full_disks_restarts_and_worker_drains_backlog",
            "tests/broker/core/sessions/test_admission.py::test_memory_pressure_rejects_publishes_like_disk_pressure",
        ],
        "A disk fails | The node stops": [
            "tests/end_to_end/storage/test_disk_error.py::test_cluster_survives_disk_error_and_node_rejoins",
        ],
        "A node's data is lost, corrupt or an old copy": [
            "tests/broker/core/cluster/test_rebuilds.py::test_data_survives_wiping_each_node_in_turn",
            "tests/broker/core/cluster/test_old_disks.py::test_old_copy_is_rebuilt_without_writing_anything",
            "tests/broker/core/cluster/test_old_disks.py::test_running_nodes_stop_for_rebuilds_one_at_a_time",
        ],
        "A disk is slow or hangs": [
            "tests/end_to_end/storage/test_slow_disk.py::test_clients_and_leadership_move_away_from_slow_node",
            "tests/end_to_end/failover/test_stalls.py::test_stalled_leader_is_replaced_and_serves_nothing_stale",
        ],
        "(less often for large shards) stops the node": [
            "tests/end_to_end/storage/test_audit.py::test_diverged_replica_stops_and_logs_recovery_steps",
            "tests/broker/core/cluster/test_replica_audit.py::test_large_state_is_audited_less_often",
        ],
        "old results are evicted only to store new ones | Kept": [
            "tests/broker/server/test_space.py::test_messages_are_rejected_until_results_expire_and_none_is_evicted",
            "tests/broker/server/test_space.py::test_oldest_results_are_evicted_only_to_store_newer_ones",
            "tests/broker/test_failure_guarantees.py::test_full_disk_keeps_exclusive_queue",
        ],
        "with a working disk | Emptied on that node": [
            "tests/end_to_end/storage/test_disk_error.py::test_cluster_survives_disk_error_and_node_rejoins",
            "tests/broker/test_failure_guarantees.py::test_crash_empties_only_exclusive_queues_of_that_node",
        ],
        "Emptied if it hangs": [
            "tests/end_to_end/failover/test_stalls.py::test_stalled_leader_is_replaced_and_serves_nothing_stale",
            "tests/broker/test_failure_guarantees.py::test_reconnect_empties_exclusive_queue_only_on_another_node",
        ],
        "if the other two agree | Emptied on that node": [
            "tests/end_to_end/storage/test_audit.py::test_diverged_replica_stops_and_logs_recovery_steps",
            "tests/broker/test_failure_guarantees.py::test_crash_empties_only_exclusive_queues_of_that_node",
        ],
        "the broker stores it once": [
            "tests/broker/core/sessions/test_idempotency.py::test_publishes_repeated_at_another_node_are_stored_once",
            "tests/kombu_transport/test_failover.py::test_each_message_arrives_once_after_client_node_is_killed",
        ],
        "can create a duplicate unless you use [deduplication]": [
            "tests/kombu_transport/test_semantics.py::test_duplicate_is_confirmed_and_dropped",
        ],
        "An unroutable message is confirmed and dropped, unless": [
            "tests/kombu_transport/test_channel.py::test_unroutable_message_is_dropped_or_returned",
            "tests/kombu_transport/publishing/test_missing_queues.py::test_unroutable_message_is_dropped_unless_it_is_task_for_default_exchange",
            "tests/kombu_transport/publishing/test_missing_queues.py::test_task_for_undeclared_queue_is_rejected_without_endless_retries",
        ],
        "A new binding applies immediately for the client that declared it": [
            "tests/kombu_transport/test_channel.py::test_bind_and_unbind_change_routing",
        ],
        "for others once their node has stored it": [
            "tests/broker/test_failure_guarantees.py::test_new_binding_applies_on_every_node_without_waiting_for_a_tick",
        ],
        "Messages are delivered by priority and then by age": [
            "tests/kombu_transport/test_channel.py::test_higher_priority_is_delivered_first",
            "tests/simulation/rules/test_rules.py::test_queue_and_result_invariants_hold_under_faults",
        ],
        "A requeued message keeps its position and is marked `redelivered`": [
            "tests/broker/core/sessions/test_idempotency.py::test_requeued_messages_keep_position_and_priority_after_restore",
            "tests/end_to_end/failover/test_sessions.py::test_messages_are_requeued_on_close_or_after_grace_period",
        ],
        "An acknowledgement takes effect when a majority has stored it": [
            "tests/simulation/test_simulation.py::test_faults_never_lose_or_duplicate_messages",
        ],
        "With `no_ack`, a message is removed": [
            "tests/kombu_transport/test_channel.py::test_no_ack_consumer_leaves_no_messages_in_flight",
            "tests/broker/client/test_client.py::test_no_ack_consumer_acknowledges_automatically",
        ],
        "Scheduled messages are not early": [
            "tests/simulation/rules/test_rules.py::test_queue_and_result_invariants_hold_under_faults",
            "tests/end_to_end/queues/test_dead_letters.py::test_etas_and_ttls_survive_full_cluster_restart",
        ],
        "become ready within 50 ms plus one write": [
            "tests/broker/core/cluster/test_time_entries.py::test_scheduled_message_is_delivered_on_time",
            "tests/simulation/test_steady_load.py::test_postponed_tick_does_not_delay_a_countdown",
        ],
        "`get()` returns only stored results": [
            "tests/end_to_end/tasks/test_results.py::test_final_results_persist_and_reach_watchers_while_nodes_are_killed",
            "tests/kombu_transport/results/test_killed_workers.py::test_task_fails_if_result_is_lost_with_process_and_node",
        ],
        "With late acknowledgement a crash loses no result": [
            "tests/kombu_transport/results/test_unconfirmed.py::test_late_ack_or_failure_or_success_handler_makes_task_wait_for_confirm",
            "tests/chaos/test_chaos.py::test_every_task_is_finalized_while_workers_and_nodes_are_killed",
        ],
        "instead of repeating it": [
            "tests/kombu_transport/lifecycle/test_crashes.py::test_early_acknowledged_task_that_crashes_immediately_runs_once",
            "tests/chaos/test_chaos.py::test_every_task_is_finalized_while_workers_and_nodes_are_killed",
        ],
        "a crash fails the running task [with `WorkerLostError`]": [
            "tests/kombu_transport/lifecycle/test_matrix.py::test_matrix_cell_satisfies_task_lifecycle_invariants",
        ],
        "survive its crash, unless [its node fails too]": [
            "tests/kombu_transport/results/test_killed_workers.py::test_results_sent_before_process_is_killed_are_stored",
            "tests/kombu_transport/results/test_killed_workers.py::test_task_fails_if_result_is_lost_with_process_and_node",
        ],
        "lost with their worker also [reach a final state]": [
            "tests/kombu_transport/worker/finalizing/test_removed_tasks.py::test_first_worker_finalizes_tasks_removed_before_it_started",
            "tests/kombu_transport/lifecycle/test_matrix.py::test_matrix_cell_satisfies_task_lifecycle_invariants",
        ],
        "A dead letter from an exclusive queue is sent once": [
            "tests/end_to_end/queues/test_dead_letters.py::test_exclusive_queue_dead_letters_expired_messages",
        ],
        "a dead letter is neither lost nor duplicated": [
            "tests/end_to_end/queues/test_dead_letters.py::test_dead_letters_arrive_exactly_once_while_leaders_are_killed",
            "tests/broker/services/queues/test_transfers.py::test_transfer_survives_leader_crash_at_any_frame",
        ],
        "A client whose exclusive lock is valid is its only holder": [
            "tests/simulation/locks/test_locks.py::test_lock_invariants_hold_under_faults",
            "tests/end_to_end/locks/test_locks.py::test_holder_suspended_past_its_lease_loses_lock",
        ],
        "returns a value that was current at some point during the call": [
            "tests/simulation/cache/test_cache.py::test_cache_reads_are_never_stale_under_faults",
        ],
        "Tenths of a second": [
            "tests/broker/test_failure_guarantees.py::test_crashed_leader_is_replaced_within_tenths_of_a_second",
        ],
        "An unresponsive leader is replaced | 1 to 2 s": [
            "tests/broker/core/cluster/test_idle.py::test_silent_leader_in_idle_cluster_is_replaced",
        ],
        "Clients leave an unresponsive node | 3.5 s": [
            "tests/broker/client/session/test_wakeups.py::test_client_leaves_silent_node_after_three_and_a_half_seconds",
            "tests/end_to_end/failover/test_sessions.py::test_in_flight_deliveries_survive_loss_of_clients_node",
            "tests/end_to_end/failover/test_stalls.py::test_stalled_leader_is_replaced_and_serves_nothing_stale",
        ],
        "A crashed client's messages are redelivered | The grace period": [
            "tests/end_to_end/failover/test_sessions.py::test_messages_are_requeued_on_close_or_after_grace_period",
            "tests/broker/core/sessions/test_reconnect_storms.py::test_short_lived_publishers_do_not_extend_grace_period",
        ],
        "The same, if its node failed first": [
            "tests/broker/core/sessions/test_reconnect_storms.py::test_endless_reconnect_storm_extends_grace_period_only_up_to_limit",
            "tests/broker/core/sessions/test_idle.py::test_unresumed_sessions_end_after_node_crash_or_restart",
        ],
        "for a suspended client that uses TLS": [
            "tests/broker/server/test_tls.py::test_cpu_bound_client_keeps_connection_for_limited_time",
        ],
        "An unanswered operation is retried | 2 s": [
            "tests/broker/client/session/test_core.py::test_operation_is_resent_every_two_seconds_until_answered",
        ],
        "A client that reaches no node raises an error": [
            "tests/broker/client/test_client.py::test_client_gives_up_after_reconnect_timeout",
        ],
        "A node disconnects a client": [
            "tests/broker/server/test_router_socket.py::test_silent_connection_is_closed_unless_it_answers_pings",
            "tests/end_to_end/failover/test_slow_reader.py::test_stalled_consumer_uses_bounded_memory_and_its_messages_are_requeued",
        ],
        "A disconnected client keeps its session, messages and exclusive queues": [
            "tests/end_to_end/failover/test_sessions.py::test_in_flight_deliveries_survive_loss_of_clients_node",
            "tests/end_to_end/failover/test_sessions.py::test_resumed_node_does_not_delete_reply_queue_of_client_that_failed_over",
        ],
        "while many clients are reconnecting": [
            "tests/broker/core/sessions/test_reconnect_storms.py::test_last_worker_in_reconnect_storm_keeps_its_message",
        ],
        "or waiting for a handshake": [
            "tests/broker/core/sessions/test_reconnect_storms.py::test_grace_period_pauses_while_any_node_has_handshake_backlog",
        ],
        "neither does a stall of the node that runs the timer": [
            "tests/broker/core/sessions/test_reconnect_storms.py::test_grace_period_pauses_while_cluster_cannot_accept_clients",
        ],
        "These pauses add up to at most": [
            "tests/broker/core/sessions/test_reconnect_storms.py::test_endless_reconnect_storm_extends_grace_period_only_up_to_limit",
        ],
        "0 disables them": [
            "tests/broker/core/sessions/test_reconnect_storms.py::test_last_worker_in_reconnect_storm_keeps_its_message",
        ],
        "normally redelivered after 5 to 6 s": [
            "tests/broker/core/sessions/test_reconnect_storms.py::test_short_lived_publishers_do_not_extend_grace_period",
        ],
        "Leases do not pause for a reconnect storm": [
            "tests/broker/core/sessions/test_reconnect_storms.py::test_lease_expires_on_time_while_grace_period_is_paused",
        ],
        "They do pause while their shard's leader is stalled": [
            "tests/broker/services/locks/test_leases.py::test_node_pause_does_not_count_against_leases",
        ],
        "a new leader restarts the `ttl`": [
            "tests/broker/services/locks/test_leases.py::test_new_leader_gives_every_lease_full_ttl",
        ],
        "A wrong clock does not affect replication, leases": [
            "tests/simulation/test_simulation.py::test_faults_never_lose_or_duplicate_messages",
            "tests/simulation/locks/test_locks.py::test_lock_invariants_hold_under_faults",
        ],
        "grace periods or elections": [
            "tests/broker/test_failure_guarantees.py::test_clock_jump_does_not_affect_grace_period",
            "tests/broker/test_failure_guarantees.py::test_clock_jump_does_not_affect_elections",
        ],
        "A leader is behind": [
            "tests/broker/test_failure_guarantees.py::test_leader_clock_shifts_etas",
        ],
        "the `delay` of a lost lock |": [
            "tests/broker/test_failure_guarantees.py::test_correcting_leader_clock_extends_delay_of_lost_lock",
        ],
        "Rate limits, gradual resumes and key holds, except that": [
            "tests/broker/core/shard/test_rate_clock.py::test_rate_continues_while_time_is_stopped",
            "tests/broker/core/shard/test_rate_clock.py::test_restart_loses_at_most_ten_seconds_of_a_window",
        ],
        "Its countdowns are late or early": [
            "tests/kombu_transport/test_wrong_clocks.py::test_wrong_clock_shifts_countdown",
        ],
        "Tasks with an ETA start up to 5 s early, or late": [
            "tests/kombu_transport/test_wrong_clocks.py::test_wrong_clock_shifts_countdown",
        ],
        "It uses their time and logs that": [
            "tests/broker/core/cluster/test_clock.py::test_leader_uses_peer_time_when_its_clock_jumps_ahead",
        ],
        "A leader is ahead by less": [
            "tests/broker/core/cluster/test_clock.py::test_slightly_fast_leader_clock_is_trusted",
            "tests/broker/core/cluster/test_time_entries.py::test_leader_with_slow_clock_continues_from_log_time",
        ],
    },
    "docs/reference/limitations.md": {
        "keeps its data and reports the fork": [
            "tests/broker/core/cluster/test_old_disks.py::test_node_with_lost_entries_reports_fork_and_keeps_them",
        ],
        "evicts the oldest results": [
            "tests/broker/server/test_space.py::test_oldest_results_are_evicted_only_to_store_newer_ones",
        ],
        "which fails their tasks": [
            "tests/broker/core/sessions/test_admission.py::test_more_kinds_of_operation_are_rejected_as_follower_disk_fills",
            "tests/kombu_transport/results/test_unconfirmed.py::test_rejected_result_is_stored_as_failure",
        ],
        "up to 200 results per process": [
            "tests/kombu_transport/results/test_unconfirmed.py::test_unconfirmed_results_are_limited",
        ],
        "Publishing an event can block a worker for about 5 s": [
            "tests/broker/test_failure_guarantees.py::test_subscriber_lost_with_its_node_blocks_publisher_at_most_five_seconds",
            "tests/broker/core/cluster/test_failover.py::test_publisher_is_asked_to_retry_once_exclusive_queue_has_moved",
        ],
        "a worker's acknowledgement can wait 200 ms": [
            "tests/simulation/test_steady_load.py::test_only_a_worker_with_one_queue_lets_its_acknowledgement_wait",
        ],
        "`--batch-delay-ms 0` turns this off": [
            "tests/simulation/test_steady_load.py::test_only_a_worker_with_one_queue_lets_its_acknowledgement_wait",
        ],
        "Without TLS, the session is at risk only if": [
            "tests/end_to_end/failover/test_sessions.py::test_plaintext_client_keeps_its_session_while_c_code_holds_the_gil",
        ],
        "another task acquired the lock meanwhile": [
            "tests/kombu_transport/interruptions/test_workers.py::test_singleton_fails_if_its_lock_was_taken_meanwhile"
        ],
        "A connection between nodes fails repeatedly during a leader change": [
            "tests/broker/core/cluster/test_leaders.py::test_deliveries_stay_in_order_if_a_link_fails_during_an_election",
        ],
        "no worker finalizes it within a day": [
            "tests/broker/services/queues/test_pending_finalizations.py::test_removed_tasks_of_deleted_queue_are_kept_for_a_day",
        ],
        "Have the database check the [fencing token]": [
            "tests/end_to_end/guides/test_examples.py::test_lock_example_rejects_stale_fencing_token",
        ],
    },
}
"""For each page, exact quotations and the pytest IDs of their tests."""
