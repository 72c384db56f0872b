# Input for `promtool test rules`, for the alerts that read more than a finding.
# Each case lists all alerts that fire, so it also shows that the others do not.
rule_files: [../../../../crates/server/docs/alerts.yml]
evaluation_interval: 1m
tests:
  - name: a healthy cluster with one election
    interval: 1m
    input_series:
      - { series: 'up{job="c", instance="n1"}', values: 1x30 }
      - { series: 'natterjack_build_info{job="c", instance="n1"}', values: 1x30 }
      - { series: 'up{job="c", instance="other-program"}', values: 0x30 }
      - { series: 'natterjack_meta_has_leader{job="c", instance="n1"}', values: 1 1 0 1x27 }
      - { series: 'natterjack_meta_elections_total{job="c", instance="n1"}', values: 0 0 0 1x27 }
      - { series: 'natterjack_server_online{job="c", instance="n1", server="n2"}', values: 1x30 }
      - { series: 'natterjack_stream_has_leader{job="c", instance="n1", account="A", stream="S"}', values: 1 1 0 1x27 }
      - { series: 'natterjack_stream_has_quorum{job="c", instance="n1", account="A", stream="S"}', values: 1x30 }
      - { series: 'natterjack_stream_elections_total{job="c", instance="n1", account="A", stream="S"}', values: 0 0 0 1x27 }
      - { series: 'natterjack_consumer_ack_pending_messages{job="c", instance="n1", account="A", stream="S", consumer="C"}', values: 5x30 }
      - { series: 'natterjack_consumer_acks_total{job="c", instance="n1", account="A", stream="S", consumer="C"}', values: 0+9x30 }
      - { series: 'natterjack_jetstream_full{job="c", instance="n1"}', values: 0x30 }
      - { series: 'natterjack_jetstream_poisoned{job="c", instance="n1"}', values: 0x30 }
      - { series: 'natterjack_jetstream_damage_reports{job="c", instance="n1"}', values: 0x30 }
      - { series: 'natterjack_journal_sync_seconds_bucket{job="c", instance="n1", le="0.01"}', values: 0+100x30 }
      - { series: 'natterjack_journal_sync_seconds_bucket{job="c", instance="n1", le="0.1"}', values: 0+100x30 }
      - { series: 'natterjack_journal_sync_seconds_bucket{job="c", instance="n1", le="+Inf"}', values: 0+100x30 }
      - { series: 'natterjack_finding{job="c", instance="n1", finding="no_meta_leader"}', values: _ _ 1 stale }
      - { series: 'natterjack_finding{job="c", instance="n1", finding="stream_unavailable", account="A", stream="S"}', values: _ _ 1 stale }
    promql_expr_test:
      - expr: sum without (alertstate, severity, job) (ALERTS{alertstate="firing"})
        eval_time: 2m
        exp_samples: []
      - expr: sum without (alertstate, severity, job) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples: []
      - expr: sum without (alertstate, severity, job) (ALERTS{alertstate="firing"})
        eval_time: 25m
        exp_samples: []

  - name: one of three servers is dead
    interval: 1m
    input_series:
      - { series: 'up{job="c", instance="n3"}', values: 1 0x29 }
      - { series: 'natterjack_build_info{job="c", instance="n3"}', values: 1 stale }
      - { series: 'natterjack_meta_has_leader{job="c", instance="n1"}', values: 1x30 }
      - { series: 'natterjack_server_online{job="c", instance="n1", server="n3"}', values: 0x30 }
      - { series: 'natterjack_stream_has_leader{job="c", instance="n1", account="A", stream="S"}', values: 1x30 }
      - { series: 'natterjack_stream_has_quorum{job="c", instance="n1", account="A", stream="S"}', values: 1x30 }
      - { series: 'natterjack_stream_has_leader{job="c", instance="n1", account="A", stream="R1"}', values: 0x30 }
      - { series: 'natterjack_stream_has_quorum{job="c", instance="n1", account="A", stream="R1"}', values: 0x30 }
      - { series: 'natterjack_finding{job="c", instance="n1", finding="server_offline", server="n3"}', values: 1x30 }
      - { series: 'natterjack_finding{job="c", instance="n1", finding="offline_replicas", account="A", stream="S"}', values: 1x30 }
      - { series: 'natterjack_finding{job="c", instance="n1", finding="stream_unavailable", account="A", stream="R1"}', values: 1x30 }
      - { series: 'natterjack_finding{job="c", instance="n1", finding="consumer_unavailable", account="A", stream="S"}', values: 1x30 }
    promql_expr_test:
      - expr: sum without (alertstate, severity, job) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="NatterjackScrapeFailing", instance="n3"}', value: 1 }
          - { labels: '{alertname="NatterjackServerOffline", server="n3"}', value: 1 }
          - { labels: '{alertname="NatterjackStreamUnderReplicated", account="A", stream="S"}', value: 1 }
          - { labels: '{alertname="NatterjackStreamWithoutQuorum", account="A", stream="R1"}', value: 1 }
          - { labels: '{alertname="NatterjackConsumersWithoutQuorum", account="A", stream="S"}', value: 1 }
    alert_rule_test:
      - alertname: NatterjackStreamWithoutQuorum
        eval_time: 2m
        exp_alerts:
          - exp_labels: { job: c, account: A, stream: R1, severity: critical }
            exp_annotations:
              summary: "Stream 'A > R1' refuses messages: too many of its replicas are offline."
              runbook: findings.md#stream_unavailable

  - name: two of three servers are dead
    interval: 1m
    input_series:
      - { series: 'natterjack_meta_has_leader{job="c", instance="n1"}', values: 0x30 }
      - { series: 'natterjack_stream_has_leader{job="c", instance="n1", account="A", stream="S"}', values: 0x30 }
      - { series: 'natterjack_stream_has_quorum{job="c", instance="n1", account="A", stream="S"}', values: 0x30 }
      - { series: 'natterjack_finding{job="c", instance="n1", finding="no_meta_leader"}', values: 1x30 }
      - { series: 'natterjack_finding{job="c", instance="n1", finding="stream_unavailable", account="A", stream="S"}', values: 1x30 }
      - { series: 'natterjack_finding{job="c", instance="n1", finding="server_unhealthy", server="n1"}', values: 1x30 }
    promql_expr_test:
      - expr: sum without (alertstate, severity, job) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - { labels: '{alertname="NatterjackNoMetaLeader"}', value: 1 }
          - { labels: '{alertname="NatterjackStreamWithoutQuorum", account="A", stream="S"}', value: 1 }
          - { labels: '{alertname="NatterjackUnhealthy", instance="n1"}', value: 1 }

  - name: both sides of a partition report
    interval: 1m
    input_series:
      - { series: 'natterjack_meta_has_leader{job="c", instance="n1"}', values: 1x30 }
      - { series: 'natterjack_meta_has_leader{job="c", instance="n3"}', values: 0x30 }
      - { series: 'natterjack_server_online{job="c", instance="n1", server="n1"}', values: 1x30 }
      - { series: 'natterjack_server_online{job="c", instance="n3", server="n1"}', values: 0x30 }
      - { series: 'natterjack_stream_has_leader{job="c", instance="n1", account="A", stream="S"}', values: 1x30 }
      - { series: 'natterjack_stream_has_quorum{job="c", instance="n1", account="A", stream="S"}', values: 1x30 }
      - { series: 'natterjack_stream_has_leader{job="c", instance="n3", account="A", stream="S"}', values: 0x30 }
      - { series: 'natterjack_stream_has_quorum{job="c", instance="n3", account="A", stream="S"}', values: 0x30 }
      - { series: 'natterjack_finding{job="c", instance="n3", finding="no_meta_leader"}', values: 1x30 }
      - { series: 'natterjack_finding{job="c", instance="n3", finding="server_offline", server="n1"}', values: 1x30 }
      - { series: 'natterjack_finding{job="c", instance="n3", finding="stream_unavailable", account="A", stream="S"}', values: 1x30 }
      - { series: 'natterjack_finding{job="c", instance="n3", finding="consumer_unavailable", account="A", stream="S"}', values: 1x30 }
      - { series: 'natterjack_finding{job="c", instance="n1", finding="offline_replicas", account="A", stream="S"}', values: 1x30 }
    promql_expr_test:
      - expr: sum without (alertstate, severity, job) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - { labels: '{alertname="NatterjackServerIsolated", instance="n3"}', value: 1 }
          - { labels: '{alertname="NatterjackStreamUnderReplicated", account="A", stream="S"}', value: 1 }

  - name: a stream has its servers but no leader
    interval: 1m
    input_series:
      - { series: 'natterjack_stream_has_leader{job="c", instance="n1", account="A", stream="S"}', values: 0x30 }
      - { series: 'natterjack_stream_has_quorum{job="c", instance="n1", account="A", stream="S"}', values: 1x30 }
      - { series: 'natterjack_finding{job="c", instance="n1", finding="stream_unavailable", account="A", stream="S"}', values: 1x30 }
    promql_expr_test:
      - expr: sum without (alertstate, severity, job) (ALERTS{alertstate="firing"})
        eval_time: 2m
        exp_samples:
          - { labels: '{alertname="NatterjackStreamWithoutLeader", account="A", stream="S"}', value: 1 }

  - name: leaders alternate between two servers
    interval: 1m
    input_series:
      - { series: 'natterjack_meta_elections_total{job="c", instance="n1"}', values: 0+0.25x30 }
      - { series: 'natterjack_meta_elections_total{job="c", instance="n2"}', values: 0+0.25x30 }
      - { series: 'natterjack_stream_elections_total{job="c", instance="n1", account="A", stream="S"}', values: 0+0.25x30 }
      - { series: 'natterjack_stream_elections_total{job="c", instance="n2", account="A", stream="S"}', values: 0+0.25x30 }
      - { series: 'natterjack_server_online{job="c", instance="n1", server="n2"}', values: 1x30 }
    promql_expr_test:
      - expr: sum without (alertstate, severity, job) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="NatterjackFrequentMetaElections"}', value: 1 }
          - { labels: '{alertname="NatterjackFrequentStreamElections", account="A", stream="S"}', value: 1 }

  - name: a worker acknowledges nothing
    interval: 1m
    input_series:
      - { series: 'natterjack_consumer_ack_pending_messages{job="c", instance="n1", account="A", stream="S", consumer="C"}', values: 5x30 }
      - { series: 'natterjack_consumer_acks_total{job="c", instance="n1", account="A", stream="S", consumer="C"}', values: 7x30 }
    promql_expr_test:
      - expr: sum without (alertstate, severity, job) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="NatterjackConsumerNotAcknowledging", account="A", stream="S", consumer="C"}', value: 1 }

  - name: the disk fails
    interval: 1m
    input_series:
      - { series: 'natterjack_jetstream_full{job="c", instance="n1"}', values: 1x30 }
      - { series: 'natterjack_jetstream_poisoned{job="c", instance="n1"}', values: 1x30 }
      - { series: 'natterjack_jetstream_damage_reports{job="c", instance="n1"}', values: 1x30 }
      - { series: 'natterjack_journal_sync_seconds_bucket{job="c", instance="n1", le="0.01"}', values: 0+50x30 }
      - { series: 'natterjack_journal_sync_seconds_bucket{job="c", instance="n1", le="0.1"}', values: 0+100x30 }
      - { series: 'natterjack_journal_sync_seconds_bucket{job="c", instance="n1", le="+Inf"}', values: 0+100x30 }
    promql_expr_test:
      - expr: sum without (alertstate, severity, job) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="NatterjackDiskFull", instance="n1"}', value: 1 }
          - { labels: '{alertname="NatterjackWritesStopped", instance="n1"}', value: 1 }
          - { labels: '{alertname="NatterjackStoreDamaged", instance="n1"}', value: 1 }
          - { labels: '{alertname="NatterjackSlowDisk", instance="n1"}', value: 1 }
