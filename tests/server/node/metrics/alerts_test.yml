# For `promtool test rules`. Each alert has series with which it fires, and similar ones with which
# it does not.
rule_files: [../../../../monitoring/alerts.yml]
tests:
  - interval: 1m
    input_series:
      - {series: 'up{job="quorumlog",instance="a"}', values: 0x60}
    alert_rule_test:
      - eval_time: 30m
        alertname: QuorumlogNodeDown
        exp_alerts:
          - exp_labels: {job: quorumlog, instance: a, severity: warning}
            exp_annotations:
              summary: "a does not respond to scrapes."
              description: "Start the node, or check its HTTP port."
  - interval: 1m
    input_series:
      - {series: 'up{job="quorumlog",instance="a"}', values: 1x60}
    alert_rule_test:
      - eval_time: 30m
        alertname: QuorumlogNodeDown
        exp_alerts: []
  - interval: 1m
    input_series:
      - {series: 'up{job="quorumlog",instance="a"}', values: 0x60}
      - {series: 'up{job="quorumlog",instance="b"}', values: 1x60}
      - {series: 'quorumlog_node_ready{job="quorumlog",instance="b"}', values: 1x60}
      - {series: 'quorumlog_cluster_nodes{job="quorumlog",instance="b"}', values: 2x60}
    alert_rule_test:
      - eval_time: 30m
        alertname: QuorumlogNodeDown
        exp_alerts:
          - exp_labels: {job: quorumlog, instance: a, severity: warning}
            exp_annotations:
              summary: "a does not respond to scrapes."
              description: "Start the node, or check its HTTP port."
  # The node was removed, and is still a target.
  - interval: 1m
    input_series:
      - {series: 'up{job="quorumlog",instance="a"}', values: 0x60}
      - {series: 'up{job="quorumlog",instance="b"}', values: 1x60}
      - {series: 'quorumlog_node_ready{job="quorumlog",instance="b"}', values: 1x60}
      - {series: 'quorumlog_cluster_nodes{job="quorumlog",instance="b"}', values: 1x60}
    alert_rule_test:
      - eval_time: 30m
        alertname: QuorumlogNodeDown
        exp_alerts: []

  - interval: 1m
    input_series:
      - {series: 'quorumlog_node_ready{job="quorumlog",instance="a"}', values: 0x60}
    alert_rule_test:
      - eval_time: 30m
        alertname: QuorumlogNodeNotReady
        exp_alerts:
          - exp_labels: {job: quorumlog, instance: a, severity: warning}
            exp_annotations:
              summary: "a is not ready for clients."
              description: "See its log, and `quorumlog cluster status`."
  - interval: 1m
    input_series:
      - {series: 'quorumlog_node_ready{job="quorumlog",instance="a"}', values: 1x60}
    alert_rule_test:
      - eval_time: 30m
        alertname: QuorumlogNodeNotReady
        exp_alerts: []

  - interval: 1m
    input_series:
      - {series: 'quorumlog_metadata_has_leader{job="quorumlog",instance="a"}', values: 0x60}
    alert_rule_test:
      - eval_time: 30m
        alertname: QuorumlogNoMetadataLeader
        exp_alerts:
          - exp_labels: {job: quorumlog, severity: critical}
            exp_annotations:
              summary: "The metadata has no leader."
              description: "Start a majority of its voters."
  - interval: 1m
    input_series:
      - {series: 'quorumlog_metadata_has_leader{job="quorumlog",instance="a"}', values: 1x60}
    alert_rule_test:
      - eval_time: 30m
        alertname: QuorumlogNoMetadataLeader
        exp_alerts: []

  - interval: 1m
    input_series:
      - {series: 'quorumlog_cluster_partitions{job="quorumlog",instance="a"}', values: 4x60}
      - {series: 'quorumlog_replicas{job="quorumlog",instance="a",state="leader"}', values: 3x60}
      - {series: 'quorumlog_replicas{job="quorumlog",instance="a",state="follower"}', values: 1x60}
    alert_rule_test:
      - eval_time: 30m
        alertname: QuorumlogPartitionsWithoutLeader
        exp_alerts:
          - exp_labels: {job: quorumlog, severity: critical}
            exp_annotations:
              summary: "Some partitions have no leader, or their leader is not scraped."
              description: "See `quorumlog cluster status`, and start a majority of their replicas. If they are permanently lost, run `quorumlog cluster recover-partitions`."
  - interval: 1m
    input_series:
      - {series: 'quorumlog_cluster_partitions{job="quorumlog",instance="a"}', values: 4x60}
      - {series: 'quorumlog_replicas{job="quorumlog",instance="a",state="leader"}', values: 4x60}
      - {series: 'quorumlog_replicas{job="quorumlog",instance="a",state="follower"}', values: 0x60}
    alert_rule_test:
      - eval_time: 30m
        alertname: QuorumlogPartitionsWithoutLeader
        exp_alerts: []

  - interval: 1m
    input_series:
      - {series: 'quorumlog_under_replicated_partitions{job="quorumlog",instance="a"}', values: 1x60}
    alert_rule_test:
      - eval_time: 30m
        alertname: QuorumlogUnderReplicated
        exp_alerts:
          - exp_labels: {job: quorumlog, severity: warning}
            exp_annotations:
              summary: "Some partitions have replicas that are missing or not in sync."
              description: "See `quorumlog cluster status`. Do not stop further nodes."
  - interval: 1m
    input_series:
      - {series: 'quorumlog_under_replicated_partitions{job="quorumlog",instance="a"}', values: 1x8 0x51}
    alert_rule_test:
      - eval_time: 30m
        alertname: QuorumlogUnderReplicated
        exp_alerts: []

  - interval: 1m
    input_series:
      - {series: 'quorumlog_two_replica_partitions{job="quorumlog",instance="a"}', values: 1x60}
    alert_rule_test:
      - eval_time: 40m
        alertname: QuorumlogTwoReplicas
        exp_alerts:
          - exp_labels: {job: quorumlog, severity: warning}
            exp_annotations:
              summary: "Some partitions have two replicas, and survive no failure."
              description: "`quorumlog cluster status` names the topics. Give them three replicas."
  - interval: 1m
    input_series:
      - {series: 'quorumlog_two_replica_partitions{job="quorumlog",instance="a"}', values: 1x8 0x51}
    alert_rule_test:
      - eval_time: 40m
        alertname: QuorumlogTwoReplicas
        exp_alerts: []

  - interval: 1m
    input_series:
      - {series: 'quorumlog_loading_replicas{job="quorumlog",instance="a",state="table"}', values: 1x60}
    alert_rule_test:
      - eval_time: 40m
        alertname: QuorumlogReplicasLoading
        exp_alerts:
          - exp_labels: {job: quorumlog, severity: warning}
            exp_annotations:
              summary: "Some replicas have been loading their tables or key indexes for a long time."
              description: "`quorumlog cluster status` shows how far they are, or why they cannot continue."
  - interval: 1m
    input_series:
      - {series: 'quorumlog_loading_replicas{job="quorumlog",instance="a",state="table"}', values: 1x8 0x51}
    alert_rule_test:
      - eval_time: 40m
        alertname: QuorumlogReplicasLoading
        exp_alerts: []

  - interval: 1m
    input_series:
      - {series: 'quorumlog_disk_free_bytes{job="quorumlog",instance="a"}', values: 8192x60}
      - {series: 'quorumlog_disk_size_bytes{job="quorumlog",instance="a"}', values: 100000000x60}
    alert_rule_test:
      - eval_time: 30m
        alertname: QuorumlogDiskFillsUp
        exp_alerts:
          - exp_labels: {job: quorumlog, instance: a, severity: warning}
            exp_annotations:
              summary: "The disk of a will be full within six hours."
              description: "Lower the retention of topics, or add space."

  - interval: 1m
    input_series:
      - {series: 'quorumlog_replicas{job="quorumlog",instance="a",state="closed"}', values: 1x60}
    alert_rule_test:
      - eval_time: 30m
        alertname: QuorumlogReplicasClosed
        exp_alerts:
          - exp_labels: {job: quorumlog, instance: a, state: closed, severity: warning}
            exp_annotations:
              summary: "a has fenced replicas, or cannot open them."
              description: "See the reasons in `quorumlog cluster status`."
  - interval: 1m
    input_series:
      - {series: 'quorumlog_replicas{job="quorumlog",instance="a",state="closed"}', values: 0x60}
    alert_rule_test:
      - eval_time: 30m
        alertname: QuorumlogReplicasClosed
        exp_alerts: []

  - interval: 1m
    input_series:
      - {series: 'quorumlog_raft_leader_changes_total{job="quorumlog",instance="a",kind="metadata"}', values: 0+1x60}
    alert_rule_test:
      - eval_time: 30m
        alertname: QuorumlogFrequentElections
        exp_alerts:
          - exp_labels: {job: quorumlog, instance: a, kind: metadata, severity: warning}
            exp_annotations:
              summary: "a sees many new leaders of the metadata."
              description: "Check CPU, disks and network, or raise election_timeout_ms."
  - interval: 1m
    input_series:
      - {series: 'quorumlog_raft_leader_changes_total{job="quorumlog",instance="a",kind="metadata"}', values: 0x10 3x49}
    alert_rule_test:
      - eval_time: 30m
        alertname: QuorumlogFrequentElections
        exp_alerts: []

  - interval: 1m
    input_series:
      - {series: 'quorumlog_request_errors_total{job="quorumlog",instance="a",reason="OVERLOADED",method="m"}', values: 0+60x60}
      - {series: 'quorumlog_request_errors_total{job="quorumlog",instance="a",reason="NOT_LEADER",method="m"}', values: 0+600x60}
    alert_rule_test:
      - eval_time: 30m
        alertname: QuorumlogRequestsFail
        exp_alerts:
          - exp_labels: {job: quorumlog, instance: a, reason: OVERLOADED, severity: warning}
            exp_annotations:
              summary: "a fails requests with OVERLOADED."
              description: "See its log, and this reason in the error reference."
  - interval: 1m
    input_series:
      - {series: 'quorumlog_request_errors_total{job="quorumlog",instance="a",reason="OVERLOADED",method="m"}', values: 0+1x60}
      - {series: 'quorumlog_request_errors_total{job="quorumlog",instance="a",reason="NOT_LEADER",method="m"}', values: 0+600x60}
    alert_rule_test:
      - eval_time: 30m
        alertname: QuorumlogRequestsFail
        exp_alerts: []

  - interval: 1m
    input_series:
      - {series: 'quorumlog_disk_flush_duration_seconds_bucket{job="quorumlog",instance="a",le="0.25"}', values: 0+90x60}
      - {series: 'quorumlog_disk_flush_duration_seconds_bucket{job="quorumlog",instance="a",le="1.0"}', values: 0+100x60}
      - {series: 'quorumlog_disk_flush_duration_seconds_bucket{job="quorumlog",instance="a",le="+Inf"}', values: 0+100x60}
    alert_rule_test:
      - eval_time: 30m
        alertname: QuorumlogSlowDisk
        exp_alerts:
          - exp_labels: {job: quorumlog, instance: a, severity: warning}
            exp_annotations:
              summary: "Flushes on a take longer than 250 ms."
              description: "Check the disk, and other programs that use it."
  - interval: 1m
    input_series:
      - {series: 'quorumlog_disk_flush_duration_seconds_bucket{job="quorumlog",instance="a",le="0.25"}', values: 0+100x60}
      - {series: 'quorumlog_disk_flush_duration_seconds_bucket{job="quorumlog",instance="a",le="1.0"}', values: 0+100x60}
      - {series: 'quorumlog_disk_flush_duration_seconds_bucket{job="quorumlog",instance="a",le="+Inf"}', values: 0+100x60}
    alert_rule_test:
      - eval_time: 30m
        alertname: QuorumlogSlowDisk
        exp_alerts: []

  - interval: 1m
    input_series:
      - {series: 'quorumlog_loop_delay_seconds_bucket{job="quorumlog",instance="a",le="0.1"}', values: 0+592x60}
      - {series: 'quorumlog_loop_delay_seconds_bucket{job="quorumlog",instance="a",le="+Inf"}', values: 0+600x60}
    alert_rule_test:
      - eval_time: 30m
        alertname: QuorumlogLoopBlocked
        exp_alerts:
          - exp_labels: {job: quorumlog, instance: a, severity: warning}
            exp_annotations:
              summary: "The event loop of a is often more than 100 ms late."
              description: "See the event loop_blocked in its log, and check that it has enough CPU and memory."
  - interval: 1m
    input_series:
      - {series: 'quorumlog_loop_delay_seconds_bucket{job="quorumlog",instance="a",le="0.1"}', values: 0+595x60}
      - {series: 'quorumlog_loop_delay_seconds_bucket{job="quorumlog",instance="a",le="+Inf"}', values: 0+600x60}
    alert_rule_test:
      - eval_time: 30m
        alertname: QuorumlogLoopBlocked
        exp_alerts: []

  - interval: 1m
    input_series:
      - {series: 'quorumlog_disk_delay_seconds{job="quorumlog",instance="a"}', values: 60x60}
    alert_rule_test:
      - eval_time: 30m
        alertname: QuorumlogDiskHangs
        exp_alerts:
          - exp_labels: {job: quorumlog, instance: a, severity: critical}
            exp_annotations:
              summary: "A flush on a hangs."
              description: "Check the disk."
  - interval: 1m
    input_series:
      - {series: 'quorumlog_disk_delay_seconds{job="quorumlog",instance="a"}', values: 1x60}
    alert_rule_test:
      - eval_time: 30m
        alertname: QuorumlogDiskHangs
        exp_alerts: []

  - interval: 1m
    input_series:
      - {series: 'quorumlog_disk_free_bytes{job="quorumlog",instance="a"}', values: 200-1x60}
      - {series: 'quorumlog_disk_size_bytes{job="quorumlog",instance="a"}', values: 1000x60}
    alert_rule_test:
      - eval_time: 30m
        alertname: QuorumlogDiskFillsUp
        exp_alerts:
          - exp_labels: {job: quorumlog, instance: a, severity: warning}
            exp_annotations:
              summary: "The disk of a will be full within six hours."
              description: "Lower the retention of topics, or add space."
  - interval: 1m
    input_series:
      - {series: 'quorumlog_disk_free_bytes{job="quorumlog",instance="a"}', values: 200x60}
      - {series: 'quorumlog_disk_size_bytes{job="quorumlog",instance="a"}', values: 1000x60}
    alert_rule_test:
      - eval_time: 30m
        alertname: QuorumlogDiskFillsUp
        exp_alerts: []

  - interval: 1m
    input_series:
      - {series: 'quorumlog_waiting_moves{job="quorumlog",instance="a"}', values: 2x60}
    alert_rule_test:
      - eval_time: 30m
        alertname: QuorumlogMovesWait
        exp_alerts:
          - exp_labels: {job: quorumlog, instance: a, severity: warning}
            exp_annotations:
              summary: "Moves of partitions that a leads wait for room on a disk."
              description: "`quorumlog cluster status` names the disk. Free space, or cancel the moves."
  - interval: 1m
    input_series:
      - {series: 'quorumlog_waiting_moves{job="quorumlog",instance="a"}', values: 0x60}
    alert_rule_test:
      - eval_time: 30m
        alertname: QuorumlogMovesWait
        exp_alerts: []

  - interval: 1m
    input_series:
      - {series: 'quorumlog_disk_full{job="quorumlog",instance="a"}', values: 1x60}
    alert_rule_test:
      - eval_time: 30m
        alertname: QuorumlogDiskFull
        exp_alerts:
          - exp_labels: {job: quorumlog, instance: a, severity: critical}
            exp_annotations:
              summary: "a refuses records, because its disk is full."
              description: "Free space, or lower the retention of topics."
  - interval: 1m
    input_series:
      - {series: 'quorumlog_disk_full{job="quorumlog",instance="a"}', values: 0x60}
    alert_rule_test:
      - eval_time: 30m
        alertname: QuorumlogDiskFull
        exp_alerts: []

  - interval: 1m
    input_series:
      - {series: 'quorumlog_corruptions_total{job="quorumlog",instance="a"}', values: 0x5 1x54}
      - {series: 'process_start_time_seconds{job="quorumlog",instance="a"}', values: -9000x60}
    alert_rule_test:
      - eval_time: 30m
        alertname: QuorumlogCorruption
        exp_alerts:
          - exp_labels: {job: quorumlog, instance: a, severity: warning}
            exp_annotations:
              summary: "a has found a damaged log."
              description: "See in its log whether the replica has recovered, and check the disk."
  - interval: 1m
    input_series:
      - {series: 'quorumlog_corruptions_total{job="quorumlog",instance="a"}', values: 1x60}
      - {series: 'process_start_time_seconds{job="quorumlog",instance="a"}', values: -9000x60}
    alert_rule_test:
      - eval_time: 30m
        alertname: QuorumlogCorruption
        exp_alerts: []
  # Found at the start, before the first scrape.
  - interval: 1m
    input_series:
      - {series: 'quorumlog_corruptions_total{job="quorumlog",instance="a"}', values: 1x60}
      - {series: 'process_start_time_seconds{job="quorumlog",instance="a"}', values: 0x60}
    alert_rule_test:
      - eval_time: 30m
        alertname: QuorumlogCorruption
        exp_alerts:
          - exp_labels: {job: quorumlog, instance: a, severity: warning}
            exp_annotations:
              summary: "a has found a damaged log."
              description: "See in its log whether the replica has recovered, and check the disk."

  - interval: 1m
    input_series:
      - {series: 'quorumlog_cleaning_failures_total{job="quorumlog",instance="a"}', values: 0+1x60}
    alert_rule_test:
      - eval_time: 30m
        alertname: QuorumlogCleaningFails
        exp_alerts:
          - exp_labels: {job: quorumlog, instance: a, severity: warning}
            exp_annotations:
              summary: "Retention or compaction keeps failing on a."
              description: "See its log, and check the disk."
  - interval: 1m
    input_series:
      - {series: 'quorumlog_cleaning_failures_total{job="quorumlog",instance="a"}', values: 0 1x59}
    alert_rule_test:
      - eval_time: 30m
        alertname: QuorumlogCleaningFails
        exp_alerts: []

  - interval: 1m
    input_series:
      - {series: 'quorumlog_quarantined_files{job="quorumlog",instance="a",state="kept"}', values: 2x60}
    alert_rule_test:
      - eval_time: 30m
        alertname: QuorumlogQuarantinedFiles
        exp_alerts:
          - exp_labels: {job: quorumlog, instance: a, state: kept, severity: warning}
            exp_annotations:
              summary: "a keeps quarantined files, which may contain erased records."
              description: "`quorumlog cluster status` names them, and says how to read and delete them."
  - interval: 1m
    input_series:
      - {series: 'quorumlog_quarantined_files{job="quorumlog",instance="a",state="waiting"}', values: 2x60}
    alert_rule_test:
      - eval_time: 30m
        alertname: QuorumlogQuarantinedFiles
        exp_alerts: []

  - interval: 1m
    input_series:
      - {series: 'quorumlog_object_storage_failures_total{job="quorumlog",instance="a"}', values: 0+1x60}
    alert_rule_test:
      - eval_time: 30m
        alertname: QuorumlogObjectStorageFails
        exp_alerts:
          - exp_labels: {job: quorumlog, instance: a, severity: warning}
            exp_annotations:
              summary: "Object storage keeps failing on a."
              description: "See object_storage_failed in its log. Records stay on the disks until uploads work."
  - interval: 1m
    input_series:
      - {series: 'quorumlog_object_storage_failures_total{job="quorumlog",instance="a"}', values: 0 1x59}
    alert_rule_test:
      - eval_time: 30m
        alertname: QuorumlogObjectStorageFails
        exp_alerts: []

  - interval: 1m
    input_series:
      - {series: 'quorumlog_object_storage_erasure_stuck{job="quorumlog",instance="a",topic="t",cause="folder",folder="c/1"}', values: 1x60}
    alert_rule_test:
      - eval_time: 30m
        alertname: QuorumlogErasureStuck
        exp_alerts:
          - exp_labels: {job: quorumlog, topic: t, cause: folder, severity: warning}
            exp_annotations:
              summary: "Deleted records of t stay in object storage. Cause: folder."
              description: "`quorumlog cluster status` says what to do."
  - interval: 1m
    input_series:
      - {series: 'quorumlog_object_storage_erasure_stuck{job="quorumlog",instance="a",topic="t",cause="folder",folder="c/1"}', values: 1x5 0x55}
    alert_rule_test:
      - eval_time: 30m
        alertname: QuorumlogErasureStuck
        exp_alerts: []

  - interval: 1m
    input_series:
      - {series: 'quorumlog_object_storage_wrong{job="quorumlog",instance="a",reason="no_bucket"}', values: 0x20}
      - {series: 'quorumlog_object_storage_wrong{job="quorumlog",instance="a",reason="missing_key"}', values: 1x9 0x10}
    alert_rule_test:
      - eval_time: 5m
        alertname: QuorumlogWrongBucket
        exp_alerts:
          - exp_labels: {job: quorumlog, instance: a, reason: missing_key, severity: critical}
            exp_annotations:
              summary: "a cannot read the cluster's objects: missing_key."
              description: "Start it with the bucket and the keys of the cluster. See `quorumlog cluster status`."
      - eval_time: 11m
        alertname: QuorumlogWrongBucket
        exp_alerts: []

  - interval: 1m
    input_series:
      - {series: 'quorumlog_limit_used{job="quorumlog",instance="a",limit="table_bytes",name="t"}', values: 799 800x8 799x10}
      - {series: 'quorumlog_limit_maximum{job="quorumlog",instance="a",limit="table_bytes",name="t"}', values: 1000x20}
    alert_rule_test:
      - eval_time: 7m
        alertname: QuorumlogNearLimit
        exp_alerts:
          - exp_labels: {job: quorumlog, limit: table_bytes, name: t, severity: warning}
            exp_annotations:
              summary: "80 % or more of the limit table_bytes is used."
              description: "`quorumlog cluster status` says what happens at the limit, and what to do."
      - eval_time: 11m
        alertname: QuorumlogNearLimit
        exp_alerts: []

  - interval: 1m
    input_series:
      - {series: 'quorumlog_other_cluster_nodes{job="quorumlog",instance="a"}', values: 0 1x8 0x10}
    alert_rule_test:
      - eval_time: 1m
        alertname: QuorumlogTwoClusters
        exp_alerts:
          - exp_labels: {job: quorumlog, instance: a, severity: critical}
            exp_annotations:
              summary: "a has found another cluster at the addresses of its own."
              description: "Run `quorumlog cluster status` with only this node in `--server`. It says what to do."
      - eval_time: 11m
        alertname: QuorumlogTwoClusters
        exp_alerts: []

  - interval: 1m
    input_series:
      - {series: 'quorumlog_damaged_batches{job="quorumlog",instance="a"}', values: 0 2x8 0x10}
    alert_rule_test:
      - eval_time: 3m
        alertname: QuorumlogBatchesDamaged
        exp_alerts:
          - exp_labels: {job: quorumlog, instance: a, severity: critical}
            exp_annotations:
              summary: "a has corrupt batches that it cannot repair."
              description: "`quorumlog cluster status` names their offsets, and says what to do."
      - eval_time: 11m
        alertname: QuorumlogBatchesDamaged
        exp_alerts: []

  - interval: 1m
    input_series:
      - {series: 'quorumlog_unreadable_replicas{job="quorumlog",instance="a"}', values: 0 2x8 0x10}
    alert_rule_test:
      - eval_time: 3m
        alertname: QuorumlogReplicasUnreadable
        exp_alerts:
          - exp_labels: {job: quorumlog, instance: a, severity: warning}
            exp_annotations:
              summary: "a cannot read some of its replicas."
              description: "`quorumlog cluster status` shows the error, such as a missing key."
      - eval_time: 11m
        alertname: QuorumlogReplicasUnreadable
        exp_alerts: []

  - interval: 1m
    input_series:
      - {series: 'quorumlog_object_storage_lost_objects{job="quorumlog",instance="a"}', values: 0 2x8 0x10}
    alert_rule_test:
      - eval_time: 1m
        alertname: QuorumlogObjectsLost
        exp_alerts:
          - exp_labels: {job: quorumlog, instance: a, severity: critical}
            exp_annotations:
              summary: "a has found missing or damaged objects in the bucket."
              description: "Run `quorumlog cluster check-objects` for their names, and for what to do."
      - eval_time: 11m
        alertname: QuorumlogObjectsLost
        exp_alerts: []

  - interval: 1m
    input_series:
      - {series: 'quorumlog_peer_clock_offset_seconds{job="quorumlog",instance="a",peer="b"}', values: -9x60}
    alert_rule_test:
      - eval_time: 30m
        alertname: QuorumlogClocksDisagree
        exp_alerts:
          - exp_labels: {job: quorumlog, instance: a, severity: warning}
            exp_annotations:
              summary: "The clock of a differs from a peer's clock."
              description: "Synchronize the clocks of all nodes."
  - interval: 1m
    input_series:
      - {series: 'quorumlog_peer_clock_offset_seconds{job="quorumlog",instance="a",peer="b"}', values: 1x60}
    alert_rule_test:
      - eval_time: 30m
        alertname: QuorumlogClocksDisagree
        exp_alerts: []

  - interval: 1m
    input_series:
      - {series: 'process_open_fds{job="quorumlog",instance="a"}', values: 95x60}
      - {series: 'process_max_fds{job="quorumlog",instance="a"}', values: 100x60}
      - {series: 'quorumlog_node_info{job="quorumlog",instance="a",name="n"}', values: 1x60}
    alert_rule_test:
      - eval_time: 30m
        alertname: QuorumlogOpenFiles
        exp_alerts:
          - exp_labels: {job: quorumlog, instance: a, severity: warning}
            exp_annotations:
              summary: "a has nearly reached its limit of open files."
              description: "Raise the limit, and restart the node."
  - interval: 1m
    input_series:
      - {series: 'process_open_fds{job="quorumlog",instance="a"}', values: 50x60}
      - {series: 'process_max_fds{job="quorumlog",instance="a"}', values: 100x60}
      - {series: 'quorumlog_node_info{job="quorumlog",instance="a",name="n"}', values: 1x60}
    alert_rule_test:
      - eval_time: 30m
        alertname: QuorumlogOpenFiles
        exp_alerts: []

  - interval: 1m
    input_series:
      - {series: 'process_resident_memory_bytes{job="quorumlog",instance="a"}', values: 86x60}
      - {series: 'quorumlog_memory_limit_bytes{job="quorumlog",instance="a"}', values: 100x60}
    alert_rule_test:
      - eval_time: 30m
        alertname: QuorumlogLowMemory
        exp_alerts:
          - exp_labels: {job: quorumlog, instance: a, severity: warning}
            exp_annotations:
              summary: "a has nearly reached its limit of memory, or plans with more."
              description: "Give its container or machine more memory, and restart the node. If memory_bytes is set, match it to that memory."
  - interval: 1m
    input_series:
      - {series: 'process_resident_memory_bytes{job="quorumlog",instance="a"}', values: 84x60}
      - {series: 'quorumlog_memory_limit_bytes{job="quorumlog",instance="a"}', values: 100x60}
    alert_rule_test:
      - eval_time: 30m
        alertname: QuorumlogLowMemory
        exp_alerts: []
  - interval: 1m
    input_series:
      - {series: 'quorumlog_memory_total_bytes{job="quorumlog",instance="a"}', values: 1073741824x60}
      - {series: 'quorumlog_memory_limit_bytes{job="quorumlog",instance="a"}', values: 536870912x60}
    alert_rule_test:
      - eval_time: 30m
        alertname: QuorumlogLowMemory
        exp_alerts:
          - exp_labels: {job: quorumlog, instance: a, severity: warning}
            exp_annotations:
              summary: "a has nearly reached its limit of memory, or plans with more."
              description: "Give its container or machine more memory, and restart the node. If memory_bytes is set, match it to that memory."
  - interval: 1m
    input_series:
      - {series: 'quorumlog_memory_total_bytes{job="quorumlog",instance="a"}', values: 536870912x60}
      - {series: 'quorumlog_memory_limit_bytes{job="quorumlog",instance="a"}', values: 536870912x60}
    alert_rule_test:
      - eval_time: 30m
        alertname: QuorumlogLowMemory
        exp_alerts: []
  - interval: 1m
    input_series:
      - {series: 'quorumlog_memory_total_bytes{job="quorumlog",instance="a"}', values: 268435456x60}
      - {series: 'quorumlog_memory_limit_bytes{job="quorumlog",instance="a"}', values: 209715200x60}
    alert_rule_test:
      - eval_time: 30m
        alertname: QuorumlogLowMemory
        exp_alerts: []

  - interval: 1m
    input_series:
      - {series: 'quorumlog_group_lag_seconds{job="quorumlog",instance="a",group="g",topic="t"}', values: 900x60}
    alert_rule_test:
      - eval_time: 30m
        alertname: QuorumlogGroupLags
        exp_alerts:
          - exp_labels: {job: quorumlog, group: g, topic: t, severity: warning}
            exp_annotations:
              summary: "Group g is more than ten minutes behind in t."
              description: "See `quorumlog group describe`. Check or add members, or delete the group if it is not used."
  - interval: 1m
    input_series:
      - {series: 'quorumlog_group_lag_seconds{job="quorumlog",instance="a",group="g",topic="t"}', values: 30x60}
    alert_rule_test:
      - eval_time: 30m
        alertname: QuorumlogGroupLags
        exp_alerts: []

  - interval: 1m
    input_series:
      - {series: 'quorumlog_queue_dead_letters{job="quorumlog",instance="a",group="g",topic="t"}', values: 2x60}
    alert_rule_test:
      - eval_time: 30m
        alertname: QuorumlogDeadLetters
        exp_alerts:
          - exp_labels: {job: quorumlog, group: g, topic: t, severity: warning}
            exp_annotations:
              summary: "Group or queue g has dead letters of t."
              description: "See `quorumlog dead-letters`, and redrive or discard them."
  - interval: 1m
    input_series:
      - {series: 'quorumlog_queue_dead_letters{job="quorumlog",instance="a",group="g",topic="t"}', values: 0x60}
    alert_rule_test:
      - eval_time: 30m
        alertname: QuorumlogDeadLetters
        exp_alerts: []

  - interval: 1m
    input_series:
      - {series: 'quorumlog_queue_blocked_partitions{job="quorumlog",instance="a",group="g",topic="t"}', values: 1x60}
    alert_rule_test:
      - eval_time: 30m
        alertname: QuorumlogQueueBlocked
        exp_alerts:
          - exp_labels: {job: quorumlog, group: g, topic: t, severity: warning}
            exp_annotations:
              summary: "Queue g has too many unfinished records of t, and later ones wait."
              description: "See `quorumlog queue describe`, and the limits of queues."
  - interval: 1m
    input_series:
      - {series: 'quorumlog_queue_blocked_partitions{job="quorumlog",instance="a",group="g",topic="t"}', values: 0x60}
    alert_rule_test:
      - eval_time: 30m
        alertname: QuorumlogQueueBlocked
        exp_alerts: []

  - interval: 1m
    input_series:
      - {series: 'quorumlog_topic_loss_guard{job="quorumlog",instance="a",topic="t"}', values: 1x60}
    alert_rule_test:
      - eval_time: 30m
        alertname: QuorumlogUnreviewedLoss
        exp_alerts:
          - exp_labels: {job: quorumlog, topic: t, severity: warning}
            exp_annotations:
              summary: "The loss guard of t refuses locks, fenced writes and transactions across partitions."
              description: "Follow the plan of the recovery, and then turn the guard off with the command in `quorumlog cluster status`."
  - interval: 1m
    input_series:
      - {series: 'quorumlog_cluster_topics{job="quorumlog",instance="a"}', values: 1x60}
    alert_rule_test:
      - eval_time: 30m
        alertname: QuorumlogUnreviewedLoss
        exp_alerts: []

  - interval: 1m
    input_series:
      - {series: 'quorumlog_group_deleted_records{job="quorumlog",instance="a",group="g",topic="t"}', values: 1x60}
    alert_rule_test:
      - eval_time: 30m
        alertname: QuorumlogGroupOutOfRange
        exp_alerts:
          - exp_labels: {job: quorumlog, group: g, topic: t, severity: warning}
            exp_annotations:
              summary: "Records of t were deleted before group g has read them."
              description: "Run the command that `quorumlog group describe` shows, or delete the group if it is not used."
  - interval: 1m
    input_series:
      - {series: 'quorumlog_group_deleted_records{job="quorumlog",instance="a",group="g",topic="t"}', values: 0x60}
    alert_rule_test:
      - eval_time: 30m
        alertname: QuorumlogGroupOutOfRange
        exp_alerts: []

  - interval: 1m
    input_series:
      - {series: 'quorumlog_checkpoint_deleted_records{job="quorumlog",instance="a",checkpoint="g",topic="t"}', values: 1x60}
    alert_rule_test:
      - eval_time: 30m
        alertname: QuorumlogCheckpointOutOfRange
        exp_alerts:
          - exp_labels: {job: quorumlog, checkpoint: g, topic: t, severity: warning}
            exp_annotations:
              summary: "Records of t were deleted before checkpoint g has reached them."
              description: "Move it to the start of the partitions that `quorumlog checkpoint list` names, or delete it if it is not used."
  - interval: 1m
    input_series:
      - {series: 'quorumlog_checkpoint_deleted_records{job="quorumlog",instance="a",checkpoint="g",topic="t"}', values: 0x60}
    alert_rule_test:
      - eval_time: 30m
        alertname: QuorumlogCheckpointOutOfRange
        exp_alerts: []

  - interval: 1m
    input_series:
      - {series: 'quorumlog_scrape_failures_total{job="quorumlog",instance="a",part="files"}', values: 0+1x60}
    alert_rule_test:
      - eval_time: 30m
        alertname: QuorumlogMetricsIncomplete
        exp_alerts:
          - exp_labels: {job: quorumlog, instance: a, part: files, severity: warning}
            exp_annotations:
              summary: "a omits the part files of its metrics."
              description: "See the event metrics_incomplete in its log."
  - interval: 1m
    input_series:
      - {series: 'quorumlog_scrape_failures_total{job="quorumlog",instance="a",part="files"}', values: 0 1x59}
    alert_rule_test:
      - eval_time: 30m
        alertname: QuorumlogMetricsIncomplete
        exp_alerts: []

  - interval: 1m
    input_series:
      - {series: 'quorumlog_checkpoint_lag_seconds{job="quorumlog",instance="a",checkpoint="c",topic="t"}', values: 900x60}
      - {series: 'quorumlog_checkpoint_lag_seconds{job="quorumlog",instance="b",checkpoint="c",topic="t"}', values: 700x60}
    alert_rule_test:
      - eval_time: 30m
        alertname: QuorumlogCheckpointLags
        exp_alerts:
          - exp_labels: {job: quorumlog, checkpoint: c, topic: t, severity: warning}
            exp_annotations:
              summary: "Checkpoint c is more than ten minutes behind in t."
              description: "Check its consumer, or run `quorumlog checkpoint delete` if it is not used."
  - interval: 1m
    input_series:
      - {series: 'quorumlog_checkpoint_lag_seconds{job="quorumlog",instance="a",checkpoint="c",topic="t"}', values: 590x60}
    alert_rule_test:
      - eval_time: 30m
        alertname: QuorumlogCheckpointLags
        exp_alerts: []

  # 13 of 365 days are left.
  - interval: 1m
    input_series:
      - {series: 'quorumlog_certificate_start_timestamp_seconds{job="quorumlog",instance="a",certificate="node"}', values: -30412800x60}
      - {series: 'quorumlog_certificate_expiry_timestamp_seconds{job="quorumlog",instance="a",certificate="node"}', values: 1123200x60}
    alert_rule_test:
      - eval_time: 30m
        alertname: QuorumlogCertificateExpires
        exp_alerts:
          - exp_labels: {job: quorumlog, instance: a, certificate: node, severity: warning}
            exp_annotations:
              summary: "The node certificate on a expires soon, or has expired."
              description: "Replace it. Remove an authority that is no longer used from the file of tls_ca."
  - interval: 1m
    input_series:
      - {series: 'quorumlog_certificate_start_timestamp_seconds{job="quorumlog",instance="a",certificate="node"}', values: -30240000x60}
      - {series: 'quorumlog_certificate_expiry_timestamp_seconds{job="quorumlog",instance="a",certificate="node"}', values: 1296000x60}
    alert_rule_test:
      - eval_time: 30m
        alertname: QuorumlogCertificateExpires
        exp_alerts: []
  # One that lasts an hour and was not renewed.
  - interval: 1m
    input_series:
      - {series: 'quorumlog_certificate_start_timestamp_seconds{job="quorumlog",instance="a",certificate="authority"}', values: -1500x60}
      - {series: 'quorumlog_certificate_expiry_timestamp_seconds{job="quorumlog",instance="a",certificate="authority"}', values: 2100x60}
    alert_rule_test:
      - eval_time: 30m
        alertname: QuorumlogCertificateExpires
        exp_alerts:
          - exp_labels: {job: quorumlog, instance: a, certificate: authority, severity: warning}
            exp_annotations:
              summary: "The authority certificate on a expires soon, or has expired."
              description: "Replace it. Remove an authority that is no longer used from the file of tls_ca."
  # The same after three quarters of its lifetime.
  - interval: 1m
    input_series:
      - {series: 'quorumlog_certificate_start_timestamp_seconds{job="quorumlog",instance="a",certificate="node"}', values: -900x60}
      - {series: 'quorumlog_certificate_expiry_timestamp_seconds{job="quorumlog",instance="a",certificate="node"}', values: 2700x60}
    alert_rule_test:
      - eval_time: 30m
        alertname: QuorumlogCertificateExpires
        exp_alerts: []

  - interval: 1m
    input_series:
      - {series: 'quorumlog_certificate_reload_failed{job="quorumlog",instance="a"}', values: 1x60}
    alert_rule_test:
      - eval_time: 30m
        alertname: QuorumlogCertificatesNotReloaded
        exp_alerts:
          - exp_labels: {job: quorumlog, instance: a, severity: warning}
            exp_annotations:
              summary: "a cannot use its new TLS files, and would not start with them."
              description: "See the cause in `quorumlog cluster status`, and correct the files."
  # The key was replaced a moment before the certificate.
  - interval: 1m
    input_series:
      - {series: 'quorumlog_certificate_reload_failed{job="quorumlog",instance="a"}', values: 0x27 1 0x30}
    alert_rule_test:
      - eval_time: 30m
        alertname: QuorumlogCertificatesNotReloaded
        exp_alerts: []

  - interval: 1m
    input_series:
      - {series: 'quorumlog_backup_age_seconds{job="quorumlog",instance="a"}', values: 0+60x60}
      - {series: 'quorumlog_backup_max_age_seconds{job="quorumlog",instance="a"}', values: 2700x60}
    alert_rule_test:
      - eval_time: 44m
        alertname: QuorumlogBackupTooOld
        exp_alerts: []
      - eval_time: 55m
        alertname: QuorumlogBackupTooOld
        exp_alerts:
          - exp_labels: {job: quorumlog, severity: warning}
            exp_annotations:
              summary: "The newest cluster backup is too old."
              description: "See the output of `quorumlog cluster backup`, and check that it still runs."
  # The last backup has turned the limit off.
  - interval: 1m
    input_series:
      - {series: 'quorumlog_backup_age_seconds{job="quorumlog",instance="a"}', values: 900000+60x60}
    alert_rule_test:
      - eval_time: 55m
        alertname: QuorumlogBackupTooOld
        exp_alerts: []

  - interval: 1m
    input_series:
      - {series: 'quorumlog_tokens_expiring{job="quorumlog",instance="a"}', values: 2x60}
      - {series: 'quorumlog_tokens_expiring{job="quorumlog",instance="b"}', values: 2x60}
    alert_rule_test:
      - eval_time: 45m
        alertname: QuorumlogTokensExpire
        exp_alerts:
          - exp_labels: {job: quorumlog, severity: warning}
            exp_annotations:
              summary: "Some tokens expire soon, or have just expired."
              description: "See `quorumlog token list`. Give the programs new tokens, and revoke the old ones."
  # A token for one hour that is left to expire.
  - interval: 1m
    input_series:
      - {series: 'quorumlog_tokens_expiring{job="quorumlog",instance="a"}', values: 0x10 1x23 0x25}
    alert_rule_test:
      - eval_time: 45m
        alertname: QuorumlogTokensExpire
        exp_alerts: []

  - interval: 1m
    input_series:
      - {series: 'quorumlog_topic_open_transaction_seconds{job="quorumlog",instance="a",topic="t"}', values: 0+60x60}
    alert_rule_test:
      - eval_time: 29m
        alertname: QuorumlogTransactionOpenTooLong
        exp_alerts:
          - exp_labels: {job: quorumlog, topic: t, severity: warning}
            exp_annotations:
              summary: "A transaction has held back the readers of t for more than 15 minutes."
              description: "`quorumlog cluster status` names the partition and the transactional id, and says how to abort it."
  - interval: 1m
    input_series:
      - {series: 'quorumlog_topic_open_transaction_seconds{job="quorumlog",instance="a",topic="t"}', values: 0+60x14 0+60x14 0+60x14 0+60x15}
    alert_rule_test:
      - eval_time: 29m
        alertname: QuorumlogTransactionOpenTooLong
        exp_alerts: []

  - interval: 1m
    input_series:
      - {series: 'quorumlog_topic_aborted_transactions{job="quorumlog",instance="a",topic="t"}', values: 10000+1000x60}
    alert_rule_test:
      - eval_time: 29m
        alertname: QuorumlogAbortedNotPurged
        exp_alerts:
          - exp_labels: {job: quorumlog, topic: t, severity: warning}
            exp_annotations:
              summary: "A partition of t has 25,000 or more aborted transactions, and refuses new transactions at 50,000."
              description: "`quorumlog cluster status` names the nodes for which the purge waits. Start them, give them space, or replace them."
  - interval: 1m
    input_series:
      - {series: 'quorumlog_topic_aborted_transactions{job="quorumlog",instance="a",topic="t"}', values: 11000x60}
    alert_rule_test:
      - eval_time: 29m
        alertname: QuorumlogAbortedNotPurged
        exp_alerts: []
