# Prometheus alert rules for Natterjack. They assume that each cluster is scraped as one job.
#
# During a network partition both sides report the same stream, so the rules take the maximum over the servers: a stream
# counts as available if any side has its leader.
groups:
  - name: natterjack-cluster
    rules:
      - alert: NatterjackScrapeFailing
        expr: up == 0 and on (job, instance) max_over_time(natterjack_build_info[1d])
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} does not answer on its monitoring port."
      - alert: NatterjackServerOffline
        expr: max by (job, server) (natterjack_server_online) == 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "Server {{ $labels.server }} is offline. Restart it, or remove it from the cluster."
      - alert: NatterjackNoMetaLeader
        expr: max by (job) (natterjack_meta_has_leader) == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The cluster has no meta leader, so streams cannot be created, changed or deleted."
      - alert: NatterjackServerIsolated
        expr: natterjack_meta_has_leader == 0 and on (job) max by (job) (natterjack_meta_has_leader) == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is running, but does not reach the meta leader."
      - alert: NatterjackFrequentMetaElections
        expr: sum by (job) (increase(natterjack_meta_elections_total[15m])) > 5
        labels: { severity: warning }
        annotations:
          summary: "The meta leader keeps changing. Check the network and the disks."

  - name: natterjack-streams
    rules:
      - alert: NatterjackStreamWithoutQuorum
        expr: max by (job, account, stream) (natterjack_stream_has_quorum) == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Stream '{{ $labels.account }} > {{ $labels.stream }}' refuses messages: too many of its replicas are offline."
      - alert: NatterjackStreamWithoutLeader
        expr: >-
          max by (job, account, stream) (natterjack_stream_has_leader) == 0
          and max by (job, account, stream) (natterjack_stream_has_quorum) == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Stream '{{ $labels.account }} > {{ $labels.stream }}' refuses messages: its servers are online, but elect no leader."
      - alert: NatterjackStreamUnderReplicated
        expr: >-
          max by (job, account, stream) (natterjack_stream_replicas_online)
          < max by (job, account, stream) (natterjack_stream_replicas_configured)
          and max by (job, account, stream) (natterjack_stream_has_quorum) == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Stream '{{ $labels.account }} > {{ $labels.stream }}' has fewer replicas online than configured."
      - alert: NatterjackReplicaLagging
        expr: >-
          max by (job, account, stream, server) (natterjack_stream_replica_lag_entries) > 1000
          unless on (job, server) max by (job, server) (natterjack_server_online) == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The replica of stream '{{ $labels.account }} > {{ $labels.stream }}' on {{ $labels.server }} is far behind its leader."
      - alert: NatterjackFrequentStreamElections
        expr: sum by (job, account, stream) (increase(natterjack_stream_elections_total[15m])) > 5
        labels: { severity: warning }
        annotations:
          summary: "The leader of stream '{{ $labels.account }} > {{ $labels.stream }}' keeps changing."
      - alert: NatterjackMessagesDamaged
        expr: natterjack_stream_lost_messages > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Stream '{{ $labels.account }} > {{ $labels.stream }}' has messages on {{ $labels.instance }} that cannot be read."

  - name: natterjack-consumers
    rules:
      - alert: NatterjackConsumersWithoutQuorum
        expr: min by (job, account, stream) (natterjack_stream_consumers_without_quorum) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Consumers of stream '{{ $labels.account }} > {{ $labels.stream }}' deliver nothing: too many of their replicas are offline."
      - alert: NatterjackConsumerNotAcknowledging
        expr: >-
          sum by (job, account, stream, consumer) (natterjack_consumer_ack_pending_messages) > 0
          unless sum by (job, account, stream, consumer) (increase(natterjack_consumer_acks_total[10m])) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Consumer '{{ $labels.account }} > {{ $labels.stream }} > {{ $labels.consumer }}' has delivered messages, but receives no acks."
      - alert: NatterjackDeadLettersFailing
        expr: sum by (job, account, stream, consumer) (increase(natterjack_consumer_dead_letter_failures_total[5m])) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The dead letters of consumer '{{ $labels.account }} > {{ $labels.stream }} > {{ $labels.consumer }}' cannot be stored."
      - alert: NatterjackSlowConsumers
        expr: increase(natterjack_slow_consumers_total[5m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} closes clients that read too slowly. /slowz lists them."

  - name: natterjack-storage
    rules:
      - alert: NatterjackDiskFull
        expr: natterjack_jetstream_full == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The disk of {{ $labels.instance }} is full."
      - alert: NatterjackWritesStopped
        expr: natterjack_jetstream_poisoned == 1
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has stopped writing after a disk error. Check the disk, then restart the server."
      - alert: NatterjackStoreDamaged
        expr: natterjack_jetstream_damage_reports > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has found damage that is not repaired. /healthz names the streams."
      - alert: NatterjackSlowDisk
        expr: histogram_quantile(0.99, rate(natterjack_journal_sync_seconds_bucket[5m])) > 0.05
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Syncs on {{ $labels.instance }} take more than 50 ms, which delays every publisher."
      - alert: NatterjackUnhealthy
        expr: natterjack_jetstream_healthy == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} fails /healthz, or reports a stream without a leader."
