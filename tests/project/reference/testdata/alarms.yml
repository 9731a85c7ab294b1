# What `promtool test rules` tries with deploy/alerts.yml.
rule_files: [../../../../deploy/alerts.yml]
evaluation_interval: 1m

tests:
  - name: after 10 minutes nobody can ask the nodes any more, for an hour and a half
    interval: 1m
    input_series:
      - {series: 'up{job="raftmq",instance="n1"}', values: "1x10 0x90"}
      - {series: 'up{job="raftmq",instance="n2"}', values: "1x10 0x90"}
      - {series: 'raftmq_ready{job="raftmq",instance="n1"}', values: "1x10 stale"}
      - {series: 'raftmq_ready{job="raftmq",instance="n2"}', values: "1x10 stale"}
      - {series: 'raftmq_peer_connected{job="raftmq",instance="n1",peer="n2"}', values: "1x10 stale"}
      - {series: 'up{job="other",instance="x"}', values: "0x90"}
    promql_expr_test:
      - {expr: count(ALERTS), eval_time: 10m}
      - &silent
        expr: sum by (alertname, job, severity) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="RaftMQClusterSilent", job="raftmq", severity="critical"}', value: 1}
          - {labels: '{alertname="RaftMQNodeSilent", job="raftmq", severity="warning"}', value: 2}
      - {<<: *silent, eval_time: 90m}

  - name: one of two clusters cannot be asked, and a node of the other
    interval: 1m
    input_series:
      - {series: 'up{job="a",instance="a1"}', values: "1x10 0x60"}
      - {series: 'raftmq_ready{job="a",instance="a1"}', values: "1x10 stale"}
      - {series: 'up{job="b",instance="b1"}', values: "1x10 0x60"}
      - {series: 'raftmq_ready{job="b",instance="b1"}', values: "1x10 stale"}
      - {series: 'up{job="b",instance="b2"}', values: "1x70"}
      - {series: 'raftmq_ready{job="b",instance="b2"}', values: "1x70"}
    promql_expr_test:
      - expr: sum by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="RaftMQClusterSilent", job="a"}', value: 1}
          - {labels: '{alertname="RaftMQNodeSilent", job="a"}', value: 1}
          - {labels: '{alertname="RaftMQNodeSilent", job="b"}', value: 1}

  - name: Prometheus was never let in
    interval: 1m
    input_series:
      - {series: 'up{job="raftmq",instance="n1"}', values: "0x60"}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 20m
        exp_samples:
          - labels: ALERTS{alertname="RaftMQClusterSilent", alertstate="firing", severity="critical"}
            value: 1

  - name: one key has most of the messages of one queue, and half of another's
    interval: 1m
    input_series:
      - {series: 'raftmq_key_messages{job="a",vhost="/",queue="mail",key="acme",state="ready"}', values: "4600x30"}
      - {series: 'raftmq_queue_messages{job="a",vhost="/",queue="mail",state="ready"}', values: "5000x30"}
      - {series: 'raftmq_key_messages{job="a",vhost="/",queue="pay",key="acme",state="ready"}', values: "2500x30"}
      - {series: 'raftmq_queue_messages{job="a",vhost="/",queue="pay",state="ready"}', values: "5000x30"}
    promql_expr_test:
      - expr: sum by (queue, key) (ALERTS{alertname="RaftMQKeyFloods", alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{queue="mail", key="acme"}', value: 1}

  - name: a write hangs, a node refuses messages now and then, and a data file fills; then all is well
    interval: 1m
    input_series:
      - {series: 'raftmq_ready{job="a",instance="n1"}', values: "1x30"}
      - {series: 'raftmq_disk_stalled_seconds{job="a",instance="n1"}', values: "0x30"}
      - {series: 'raftmq_disk_stalled_seconds{job="a",instance="n2"}', values: "0x5 20+60x5 0x18"}
      - {series: 'raftmq_store_free_ratio{job="a",instance="n3"}', values: "0.5x2 0.1x9 0.9x17"}
      - {series: 'raftmq_no_room{job="b",instance="n4"}', values: "0x6 1 0 1 0 1 0x18"}
    promql_expr_test:
      - {expr: count(ALERTS), eval_time: 2m}
      - expr: sum by (alertname, instance, severity) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="RaftMQDiskStalled", instance="n2", severity="critical"}', value: 1}
          - {labels: '{alertname="RaftMQStoreFills", instance="n3", severity="warning"}', value: 1}
          - {labels: '{alertname="RaftMQNoRoom", instance="n4", severity="critical"}', value: 1}
      - {expr: count(ALERTS), eval_time: 15m}

  - name: a background job fails, and its node is restarted
    interval: 1m
    input_series:
      - {series: 'raftmq_ready{job="a",instance="n1"}', values: "1x15"}
      - {series: 'raftmq_failed_background_jobs{job="a",instance="n1"}', values: "0x4 1x4 0x5"}
    promql_expr_test:
      - expr: sum by (alertname, instance, severity) (ALERTS{alertstate="firing"})
        eval_time: 7m
        exp_samples:
          - {labels: '{alertname="RaftMQBackgroundJobFailed", instance="n1", severity="warning"}', value: 1}
      - {expr: count(ALERTS), eval_time: 12m}

  - name: a rebuild runs, another cannot start, and a node has forked
    interval: 1m
    input_series:
      - {series: 'raftmq_ready{job="raftmq",instance="n1"}', values: "1x30"}
      - {series: 'raftmq_rebuild_shards_left{job="raftmq",instance="n1",peer="n3"}', values: "2x30"}
      - {series: 'raftmq_rebuild_waiting{job="raftmq",instance="n1",peer="n3"}', values: "0x30"}
      - {series: 'raftmq_rebuild_waiting{job="raftmq",instance="n1",peer="n4"}', values: "0x10 1x20"}
      - {series: 'raftmq_rebuild_waiting{job="raftmq",instance="n2",peer="n4"}', values: "0x10 1x20"}
      - {series: 'raftmq_forked_nodes{job="raftmq",instance="n1"}', values: "0x10 1x20"}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 10m}
      - expr: sum by (alertname, peer, severity) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="RaftMQNodeRebuilding", peer="n3", severity="warning"}', value: 1}
          - {labels: '{alertname="RaftMQRebuildBlocked", peer="n4", severity="critical"}', value: 1}
          - {labels: '{alertname="RaftMQClusterForked", severity="critical"}', value: 1}

  - name: messages wait without consumers, also in the queues that must have none
    interval: 1m
    input_series:
      - {series: 'raftmq_queue_messages{job="a",queue="mail",state="ready"}', values: "1x30"}
      - {series: 'raftmq_queue_consumers{job="a",queue="mail"}', values: "0x30"}
      - {series: 'raftmq_queue_oldest_message_age_seconds{job="a",queue="mail"}', values: "4000x30"}
      - {series: 'raftmq_queue_messages{job="a",queue="celery.failed",state="ready"}', values: "1x30"}
      - {series: 'raftmq_queue_consumers{job="a",queue="celery.failed"}', values: "0x30"}
      - {series: 'raftmq_queue_oldest_message_age_seconds{job="a",queue="celery.failed"}', values: "4000x30"}
      - {series: 'raftmq_queue_messages{job="a",queue="celery.lost",state="ready"}', values: "1x30"}
      - {series: 'raftmq_queue_consumers{job="a",queue="celery.lost"}', values: "0x30"}
      - {series: 'raftmq_queue_oldest_message_age_seconds{job="a",queue="celery.lost"}', values: "4000x30"}
      - {series: 'raftmq_queue_messages{job="a",queue="celery.unroutable",state="ready"}', values: "1x30"}
      - {series: 'raftmq_queue_consumers{job="a",queue="celery.unroutable"}', values: "0x30"}
      - {series: 'raftmq_queue_oldest_message_age_seconds{job="a",queue="celery.unroutable"}', values: "4000x30"}
    promql_expr_test:
      - expr: sum by (alertname, queue) (ALERTS{queue!="", alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="RaftMQQueueWaits", queue="mail"}', value: 1}
          - {labels: '{alertname="RaftMQQueueWithoutConsumers", queue="mail"}', value: 1}
          - {labels: '{alertname="RaftMQLostTasksKept", queue="celery.lost"}', value: 1}
          - {labels: '{alertname="RaftMQTasksUnroutable", queue="celery.unroutable"}', value: 1}
