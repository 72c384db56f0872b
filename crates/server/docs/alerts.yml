# Prometheus alert rules for Natterjack. They assume that each cluster is scraped as one job.
#
# Most report a finding, as `natterjack doctor` and the console do, once it has lasted for a while. `runbook` is the section of
# the manual that says what to do, relative to this file.
#
# During a network partition both sides report the same stream, so it counts as available if any side has its leader.
groups:
  - name: natterjack-servers
    rules:
      - alert: NatterjackScrapeFailing
        expr: up == 0 and on (job, instance) max_over_time(natterjack_build_info[1d])
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} does not answer on its monitoring port."
          runbook: findings.md#scrape_failing
      - alert: NatterjackServerOffline
        expr: >-
          max by (job, server) (natterjack_finding{finding="server_offline"})
          unless max by (job, server) (natterjack_server_online) == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "Server {{ $labels.server }} is offline."
          runbook: findings.md#server_offline
      - alert: NatterjackNoMetaLeader
        expr: >-
          max by (job) (natterjack_finding{finding="no_meta_leader"})
          unless max by (job) (natterjack_meta_has_leader) == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The cluster has no meta leader, so streams cannot be created, changed or deleted."
          runbook: findings.md#no_meta_leader
      - alert: NatterjackServerIsolated
        expr: >-
          max by (job, instance) (natterjack_finding{finding="no_meta_leader"})
          and on (job) max by (job) (natterjack_meta_has_leader) == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is running, but does not reach the meta leader."
          runbook: findings.md#no_meta_leader
      - alert: NatterjackFrequentMetaElections
        expr: sum by (job) (increase(natterjack_meta_elections_total[15m])) > 5
        labels: { severity: warning }
        annotations:
          summary: "The meta leader keeps changing."
          runbook: findings.md#frequent_elections
      - alert: NatterjackUnhealthy
        expr: max by (job, instance) (natterjack_finding{finding="server_unhealthy"})
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} fails /healthz."
          runbook: findings.md#server_unhealthy
      - alert: NatterjackConnectionsRunningOut
        expr: max by (job, instance) (natterjack_finding{finding="server_connections"})
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} uses 80% or more of max_connections."
          runbook: findings.md#server_connections
      - alert: NatterjackCertificateExpiring
        expr: max by (job, instance) (natterjack_finding{finding="certificate_expiry"})
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A certificate of {{ $labels.instance }} expires within 14 days."
          runbook: findings.md#certificate_expiry
      - alert: NatterjackSlowConsumers
        expr: max by (job, instance) (natterjack_finding{finding="slow_clients"})
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "Clients of {{ $labels.instance }} read too slowly. /slowz lists them."
          runbook: findings.md#slow_clients

  - name: natterjack-storage
    rules:
      - alert: NatterjackStorageRunningOut
        expr: max by (job, instance) (natterjack_finding{finding="server_storage"})
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} uses 80% or more of max_file_store or max_memory_store."
          runbook: findings.md#server_storage
      - alert: NatterjackAccountNearLimit
        expr: max by (job, account) (natterjack_finding{finding="account_limits"})
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "Account {{ $labels.account }} uses 80% or more of a limit."
          runbook: findings.md#account_limits
      - alert: NatterjackDiskFull
        expr: natterjack_jetstream_full == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The disk of {{ $labels.instance }} is full."
          runbook: findings.md#disk_full
      - alert: NatterjackWritesStopped
        expr: natterjack_jetstream_poisoned == 1
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has stopped writing after a disk error."
          runbook: findings.md#writes_stopped
      - alert: NatterjackStoreDamaged
        expr: natterjack_jetstream_damage_reports > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has found damage that is not repaired. /healthz names the streams."
          runbook: findings.md#damaged_messages
      - alert: NatterjackSlowDisk
        expr: histogram_quantile(0.99, rate(natterjack_journal_sync_seconds_bucket[5m])) > 0.05
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Syncs on {{ $labels.instance }} take more than 50 ms, which delays every publisher."
          runbook: findings.md#slow_disk

  - name: natterjack-streams
    rules:
      - alert: NatterjackStreamWithoutQuorum
        expr: >-
          max by (job, account, stream) (natterjack_finding{finding="stream_unavailable"})
          and max by (job, account, stream) (natterjack_stream_has_quorum) == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Stream '{{ $labels.account }} > {{ $labels.stream }}' refuses messages: too many of its replicas are offline."
          runbook: findings.md#stream_unavailable
      - alert: NatterjackStreamWithoutLeader
        expr: >-
          max by (job, account, stream) (natterjack_finding{finding="stream_unavailable"})
          and max by (job, account, stream) (natterjack_stream_has_leader) == 0
          and max by (job, account, stream) (natterjack_stream_has_quorum) == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Stream '{{ $labels.account }} > {{ $labels.stream }}' refuses messages: its servers are online, but it has no leader."
          runbook: findings.md#stream_unavailable
      - alert: NatterjackPublishesRefused
        expr: max by (job, account, stream) (natterjack_finding{finding="refused_publishes"})
        labels: { severity: critical }
        annotations:
          summary: "Stream '{{ $labels.account }} > {{ $labels.stream }}' refuses messages at a limit of the server, the account or the stream."
          runbook: findings.md#refused_publishes
      - alert: NatterjackDataLost
        expr: max by (job, account, stream) (natterjack_finding{finding="data_lost"})
        labels: { severity: critical }
        annotations:
          summary: "Stream '{{ $labels.account }} > {{ $labels.stream }}' has lost data, or may have."
          runbook: findings.md#data_lost
      - alert: NatterjackMessagesDamaged
        expr: max by (job, instance, account, stream) (natterjack_finding{finding="damaged_messages"})
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Stream '{{ $labels.account }} > {{ $labels.stream }}' has messages on {{ $labels.instance }} that cannot be read."
          runbook: findings.md#damaged_messages
      - alert: NatterjackTierFailing
        expr: max by (job, account, stream) (natterjack_finding{finding="tier_failing"})
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "Stream '{{ $labels.account }} > {{ $labels.stream }}' cannot be saved to its tier or read from it, or has lost messages there."
          runbook: findings.md#tier_failing
      - alert: NatterjackTierFenced
        expr: max by (job, account, stream) (natterjack_finding{finding="tier_fenced"})
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "Stream '{{ $labels.account }} > {{ $labels.stream }}' is fenced, and no longer saved to its tier."
          runbook: findings.md#tier_fenced
      - alert: NatterjackTierUnsaved
        expr: max by (job, account, stream) (natterjack_finding{finding="tier_unsaved"})
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Stream '{{ $labels.account }} > {{ $labels.stream }}' has changes that are overdue for saving."
          runbook: findings.md#tier_unsaved
      - alert: NatterjackTierSkipped
        expr: max by (job, account, stream) (natterjack_finding{finding="tier_skipped"})
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "Stream '{{ $labels.account }} > {{ $labels.stream }}' is not saved, although a policy gives it a tier."
          runbook: findings.md#tier_skipped
      - alert: NatterjackTierInherited
        expr: max by (job, account, stream) (natterjack_finding{finding="tier_inherited"})
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "Stream '{{ $labels.account }} > {{ $labels.stream }}' keeps the objects of the cluster that it was restored from."
          runbook: findings.md#tier_inherited
      - alert: NatterjackStreamUnderReplicated
        expr: max by (job, account, stream) (natterjack_finding{finding="offline_replicas"})
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Stream '{{ $labels.account }} > {{ $labels.stream }}' has a replica on an offline server."
          runbook: findings.md#offline_replicas
      - alert: NatterjackReplicasMissing
        expr: max by (job, account, stream) (natterjack_finding{finding="missing_replicas"})
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Stream '{{ $labels.account }} > {{ $labels.stream }}' has fewer replicas than configured."
          runbook: findings.md#missing_replicas
      - alert: NatterjackReplicaLagging
        expr: max by (job, account, stream) (natterjack_finding{finding="lagging_replicas"})
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Stream '{{ $labels.account }} > {{ $labels.stream }}' has a replica that is far behind its leader."
          runbook: findings.md#lagging_replicas
      - alert: NatterjackFrequentStreamElections
        expr: sum by (job, account, stream) (increase(natterjack_stream_elections_total[15m])) > 5
        labels: { severity: warning }
        annotations:
          summary: "The leader of stream '{{ $labels.account }} > {{ $labels.stream }}' keeps changing."
          runbook: findings.md#frequent_elections
      - alert: NatterjackStreamNearlyFull
        expr: max by (job, account, stream) (natterjack_finding{finding="stream_full"})
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Stream '{{ $labels.account }} > {{ $labels.stream }}' is 90% full or more, and refuses messages when it is full."
          runbook: findings.md#stream_full
      - alert: NatterjackSourceDisconnected
        expr: max by (job, account, stream) (natterjack_finding{finding="source_disconnected"})
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Stream '{{ $labels.account }} > {{ $labels.stream }}' cannot copy from its mirror or one of its sources."
          runbook: findings.md#source_disconnected
      - alert: NatterjackSourceLagging
        expr: max by (job, account, stream) (natterjack_finding{finding="source_lagging"})
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "Stream '{{ $labels.account }} > {{ $labels.stream }}' is far behind its mirror or one of its sources."
          runbook: findings.md#source_lagging
      - alert: NatterjackInterestStreamWithoutConsumers
        expr: max by (job, account, stream) (natterjack_finding{finding="no_interest"})
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Stream '{{ $labels.account }} > {{ $labels.stream }}' has interest retention and no consumers, so it drops every message."
          runbook: findings.md#no_interest
      - alert: NatterjackOldWork
        expr: max by (job, account, stream) (natterjack_finding{finding="old_work"})
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Stream '{{ $labels.account }} > {{ $labels.stream }}' is a work queue with a job that is more than a day old."
          runbook: findings.md#old_work

  - name: natterjack-consumers
    rules:
      - alert: NatterjackConsumersWithoutQuorum
        expr: >-
          max by (job, account, stream) (
            natterjack_finding{finding="consumer_unavailable"}
            and on (job, instance, account, stream) natterjack_stream_has_leader == 1
          )
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Consumers of stream '{{ $labels.account }} > {{ $labels.stream }}' deliver nothing: too many of their replicas are offline."
          runbook: findings.md#consumer_unavailable
      - alert: NatterjackMessagesGivenUp
        expr: max by (job, account, stream, consumer) (natterjack_finding{finding="given_up"})
        labels: { severity: warning }
        annotations:
          summary: "Consumer '{{ $labels.account }} > {{ $labels.stream }} > {{ $labels.consumer }}' has given up messages after max_deliver attempts."
          runbook: findings.md#given_up
      - alert: NatterjackDeadLetters
        expr: max by (job, account, stream, consumer) (natterjack_finding{finding="dead_letters"})
        labels: { severity: warning }
        annotations:
          summary: "Consumer '{{ $labels.account }} > {{ $labels.stream }} > {{ $labels.consumer }}' has new dead letters."
          runbook: findings.md#dead_letters
      - alert: NatterjackDeadLettersFailing
        expr: max by (job, account, stream, consumer) (natterjack_finding{finding="dead_letters_stuck"})
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Consumer '{{ $labels.account }} > {{ $labels.stream }} > {{ $labels.consumer }}' cannot store its dead letters."
          runbook: findings.md#dead_letters_stuck
      - alert: NatterjackKeysBlocked
        expr: max by (job, account, stream, consumer) (natterjack_finding{finding="blocked_keys"})
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Consumer '{{ $labels.account }} > {{ $labels.stream }} > {{ $labels.consumer }}' has keys that dead letters block."
          runbook: findings.md#blocked_keys
      - alert: NatterjackLookAheadReached
        expr: max by (job, account, stream, consumer) (natterjack_finding{finding="look_ahead"})
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Consumer '{{ $labels.account }} > {{ $labels.stream }} > {{ $labels.consumer }}' has stopped at its look-ahead limit."
          runbook: findings.md#look_ahead
      - alert: NatterjackNobodyPulls
        expr: max by (job, account, stream, consumer) (natterjack_finding{finding="nobody_pulls"})
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Consumer '{{ $labels.account }} > {{ $labels.stream }} > {{ $labels.consumer }}' has a backlog that no client pulls."
          runbook: findings.md#nobody_pulls
      - alert: NatterjackNoSubscriber
        expr: max by (job, account, stream, consumer) (natterjack_finding{finding="no_subscriber"})
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Consumer '{{ $labels.account }} > {{ $labels.stream }} > {{ $labels.consumer }}' has a backlog, and no subscriber."
          runbook: findings.md#no_subscriber
      - alert: NatterjackMaxAckPending
        expr: max by (job, account, stream, consumer) (natterjack_finding{finding="max_ack_pending"})
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Consumer '{{ $labels.account }} > {{ $labels.stream }} > {{ $labels.consumer }}' is stalled at max_ack_pending."
          runbook: findings.md#max_ack_pending
      - alert: NatterjackConsumerNotAcknowledging
        expr: >-
          sum by (job, account, stream, consumer) (natterjack_consumer_ack_pending_messages) > 0
          unless sum by (job, account, stream, consumer) (increase(natterjack_consumer_acks_total[10m])) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Consumer '{{ $labels.account }} > {{ $labels.stream }} > {{ $labels.consumer }}' has delivered messages, but receives no acks."
          runbook: findings.md#redeliveries
      - alert: NatterjackConsumerStalled
        expr: max by (job, account, stream, consumer) (natterjack_finding{finding="consumer_stalled"})
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Consumer '{{ $labels.account }} > {{ $labels.stream }} > {{ $labels.consumer }}' is stalled by its client."
          runbook: findings.md#consumer_stalled
      - alert: NatterjackConsumerPaused
        expr: max by (job, account, stream, consumer) (natterjack_finding{finding="consumer_paused"})
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "Consumer '{{ $labels.account }} > {{ $labels.stream }} > {{ $labels.consumer }}' is paused."
          runbook: findings.md#consumer_paused
      - alert: NatterjackManyRedeliveries
        expr: max by (job, account, stream, consumer) (natterjack_finding{finding="redeliveries"})
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Consumer '{{ $labels.account }} > {{ $labels.stream }} > {{ $labels.consumer }}' is redelivering more than 100 messages."
          runbook: findings.md#redeliveries
      - alert: NatterjackLargeBacklog
        expr: max by (job, account, stream, consumer) (natterjack_finding{finding="large_backlog"})
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "Consumer '{{ $labels.account }} > {{ $labels.stream }} > {{ $labels.consumer }}' has more than a million pending messages."
          runbook: findings.md#large_backlog
