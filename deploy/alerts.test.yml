# Unit tests of the alert rules: promtool test rules deploy/alerts.test.yml
#
# Each step lists all alerts that fire at that time, so it also shows that the others are silent.
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - name: a short recovery is silent, and an outage is not
    interval: 1m
    input_series:
      - {series: 'millrace_node_serving{job="millrace",instance="a"}', values: 1 0 1 1 0x9}
      - {series: 'millrace_node_serving{job="millrace",instance="b"}', values: 1 0 1 1 0x9}
    promql_expr_test:
      - expr: &firing count without (alertstate) (ALERTS{alertstate="firing"})
        eval_time: 2m
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="MillraceUnavailable",severity="critical",job="millrace"}', value: 1}

  - name: all nodes are down
    interval: 1m
    input_series:
      - {series: 'up{job="millrace",instance="a"}', values: 0x9}
      - {series: 'up{job="other",instance="c"}', values: 0x9}
    promql_expr_test:
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="MillraceUnavailable",severity="critical",job="millrace"}', value: 1}
          - {labels: '{alertname="MillraceNodeDown",severity="warning",job="millrace",instance="a"}', value: 1}

  - name: one node is down
    interval: 1m
    input_series:
      - {series: 'up{job="millrace",instance="a"}', values: 1x9}
      - {series: 'up{job="millrace",instance="b"}', values: 0x9}
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="MillraceNodeDown",severity="warning",job="millrace",instance="b"}', value: 1}

  - name: a node that is cut off does not accuse the others
    interval: 1m
    input_series:
      - {series: 'millrace_node_serving{job="millrace",instance="a"}', values: 1x9}
      - {series: 'millrace_node_serving{job="millrace",instance="b"}', values: 0x9}
      - {series: 'millrace_cluster_node_up{job="millrace",instance="a",node="n2"}', values: 0x9}
      - {series: 'millrace_cluster_node_up{job="millrace",instance="b",node="n1"}', values: 0x9}
      - {series: 'millrace_leader_absent_log_servers{job="millrace",instance="b"}', values: 1x9}
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="MillraceNodeNotServing",severity="warning",job="millrace",instance="b"}', value: 1}
          - {labels: '{alertname="MillraceNodeUnreachable",severity="warning",job="millrace",node="n2"}', value: 1}

  - name: a replica is missing
    interval: 1m
    input_series:
      - {series: 'millrace_node_serving{job="millrace",instance="a"}', values: 1x20}
      - {series: 'millrace_leader_absent_log_servers{job="millrace",instance="a"}', values: 1x20}
      - {series: 'millrace_cluster_replication{job="millrace",instance="a"}', values: 2x20}
      - {series: 'millrace_cluster_failures_tolerated{job="millrace",instance="a",kind="nodes"}', values: 0x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 4m
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="MillraceLogServerAbsent",severity="warning",job="millrace"}', value: 1}
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="MillraceLogServerAbsent",severity="warning",job="millrace"}', value: 1}
          - {labels: '{alertname="MillraceNoFaultTolerance",severity="critical",job="millrace"}', value: 1}

  - name: a single node never had fault tolerance
    interval: 1m
    input_series:
      - {series: 'millrace_node_serving{job="millrace",instance="a"}', values: 1x20}
      - {series: 'millrace_cluster_replication{job="millrace",instance="a"}', values: 1x20}
      - {series: 'millrace_cluster_failures_tolerated{job="millrace",instance="a",kind="nodes"}', values: 0x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 20m

  - name: recoveries repeat, and then stop
    interval: 1m
    input_series:
      - {series: 'millrace_node_epoch{job="millrace",instance="a"}', values: 1+1x7 8x30}
    promql_expr_test:
      - expr: *firing
        eval_time: 5m
      - expr: *firing
        eval_time: 7m
        exp_samples:
          - {labels: '{alertname="MillraceFrequentRecoveries",severity="warning",job="millrace"}', value: 1}
      - expr: *firing
        eval_time: 25m

  - name: commits become slow
    interval: 1m
    input_series:
      - {series: 'millrace_proxy_commit_seconds_bucket{job="millrace",instance="a",le="0.5"}', values: 0+100x15 1590+90x20}
      - {series: 'millrace_proxy_commit_seconds_bucket{job="millrace",instance="a",le="1"}', values: 0+100x36}
      - {series: 'millrace_proxy_commit_seconds_bucket{job="millrace",instance="a",le="+Inf"}', values: 0+100x36}
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
      - expr: *firing
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="MillraceSlowCommits",severity="warning",job="millrace"}', value: 1}

  - name: only a leader candidate needs the register
    interval: 1m
    input_series:
      - {series: 'millrace_register_reachable{job="millrace",instance="a"}', values: 0x9}
      - {series: 'millrace_leader_leading{job="millrace",instance="a"}', values: 0x9}
      - {series: 'millrace_register_reachable{job="millrace",instance="b"}', values: 0x9}
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="MillraceRegisterUnreachable",severity="critical",job="millrace",instance="a"}', value: 1}

  - name: the log fills up
    interval: 1m
    input_series:
      - {series: 'millrace_logserver_full{job="millrace",instance="a"}', values: 0 1x9}
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="MillraceDiskFull",severity="critical",job="millrace",instance="a"}', value: 1}

  - name: a repaired block is silent, and one that stays corrupt is not
    interval: 1m
    input_series:
      - {series: 'millrace_logserver_damaged_blocks{job="millrace",instance="a"}', values: 1x3 0x20}
      - {series: 'millrace_logserver_damaged_blocks{job="millrace",instance="b"}', values: 1x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 3m
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="MillraceCorruptBlocks",severity="critical",job="millrace",instance="b"}', value: 1}

  - name: one failed request to the archive is silent, and an outage is not
    interval: 1m
    input_series:
      - {series: 'millrace_archive_failures_total{job="millrace",instance="a"}', values: 0 1x20}
      - {series: 'millrace_archive_failures_total{job="millrace",instance="b"}', values: 0+60x20}
      - {series: 'millrace_archive_lagging{job="millrace",instance="b"}', values: 0x2 1x18}
    promql_expr_test:
      - expr: *firing
        eval_time: 9m
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="MillraceArchiveFailing",severity="warning",job="millrace",instance="b"}', value: 1}
          - {labels: '{alertname="MillraceArchiveLagging",severity="warning",job="millrace"}', value: 1}

  - name: a replacement waits
    interval: 1m
    input_series:
      - {series: 'millrace_leader_seats_waiting{job="millrace",instance="a"}', values: 1x70}
    promql_expr_test:
      - expr: *firing
        eval_time: 59m
      - expr: *firing
        eval_time: 1h
        exp_samples:
          - {labels: '{alertname="MillraceReplacementPending",severity="warning",job="millrace"}', value: 1}

  - name: a certificate passes 14 days
    interval: 1m
    input_series:
      - {series: 'millrace_certificate_expires_in_seconds{job="millrace",instance="a",name="node"}', values: 1210200-60x30}
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
      - expr: *firing
        eval_time: 21m
        exp_samples:
          - {labels: '{alertname="MillraceCertificateExpiring",severity="warning",job="millrace",instance="a",name="node"}', value: 1}

  - name: a reload is refused
    interval: 1m
    input_series:
      - {series: 'millrace_reload_errors{job="millrace",instance="a"}', values: 1x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 9m
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="MillraceReloadFailed",severity="warning",job="millrace",instance="a"}', value: 1}

  - name: consumers stall
    interval: 1m
    input_series:
      - {series: 'millrace_retention_overdue_cursors{job="millrace",instance="a"}', values: 1x20}
      - {series: 'millrace_retention_abandoned_consumers{job="millrace",instance="a"}', values: 1x20}
      - {series: 'millrace_kafka_group_lag{job="millrace",instance="a",group="slow"}', values: 100001x20}
      - {series: 'millrace_kafka_group_lag{job="millrace",instance="a",group="fast"}', values: 100000x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 14m
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="MillraceCursorOverdue",severity="warning",job="millrace"}', value: 1}
          - {labels: '{alertname="MillraceConsumerAbandoned",severity="warning",job="millrace"}', value: 1}
          - {labels: '{alertname="MillraceKafkaGroupLagging",severity="warning",job="millrace",group="slow"}', value: 1}

  - name: only a problem without an alert of its own is reported
    interval: 1m
    input_series:
      - {series: 'millrace_cluster_problem{job="millrace",instance="a",code="disk_short"}', values: 1x20}
      - {series: 'millrace_cluster_problem{job="millrace",instance="a",code="node_down"}', values: 1x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="MillraceProblem",severity="warning",job="millrace",code="disk_short"}', value: 1}
