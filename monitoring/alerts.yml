# Alert rules for Prometheus. Each cluster needs its own job. The first rule expects the name
# "quorumlog". `quorumlog cluster status` shows the same conditions.
groups:
  - name: quorumlog
    rules:
      # If all nodes of the cluster respond, the target is that of a removed node.
      - alert: QuorumlogNodeDown
        expr: >-
          up{job="quorumlog"} == 0
          unless on (job) count by (job) (quorumlog_node_ready == 1) >= max by (job) (quorumlog_cluster_nodes > 0)
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not respond to scrapes."
          description: "Start the node, or check its HTTP port."

      - alert: QuorumlogNodeNotReady
        expr: quorumlog_node_ready == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is not ready for clients."
          description: "See its log, and `quorumlog cluster status`."

      - alert: QuorumlogNoMetadataLeader
        expr: max by (job) (quorumlog_metadata_has_leader) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The metadata has no leader."
          description: "Start a majority of its voters."

      - alert: QuorumlogPartitionsWithoutLeader
        expr: >-
          max by (job) (quorumlog_cluster_partitions)
          > sum by (job) (quorumlog_replicas{state="leader"})
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Some partitions have no leader, or their leader is not scraped."
          description: "See `quorumlog cluster status`, and start a majority of their replicas. If they are permanently lost, run `quorumlog cluster recover-partitions`."

      - alert: QuorumlogUnderReplicated
        expr: sum by (job) (quorumlog_under_replicated_partitions) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Some partitions have replicas that are missing or not in sync."
          description: "See `quorumlog cluster status`. Do not stop further nodes."

      - alert: QuorumlogReplicasLoading
        expr: sum by (job) (quorumlog_loading_replicas) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "Some replicas have been loading their tables or key indexes for a long time."
          description: "`quorumlog cluster status` shows how far they are, or why they cannot continue."

      - alert: QuorumlogTwoReplicas
        expr: sum by (job) (quorumlog_two_replica_partitions) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "Some partitions have two replicas, and survive no failure."
          description: "`quorumlog cluster status` names the topics. Give them three replicas."

      - alert: QuorumlogReplicasClosed
        expr: quorumlog_replicas{state="closed"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has fenced replicas, or cannot open them."
          description: "See the reasons in `quorumlog cluster status`."

      - alert: QuorumlogFrequentElections
        expr: increase(quorumlog_raft_leader_changes_total{kind="metadata"}[15m]) > 5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} sees many new leaders of the metadata."
          description: "Check CPU, disks and network, or raise election_timeout_ms."

      - alert: QuorumlogRequestsFail
        expr: >-
          sum by (job, instance, reason) (rate(quorumlog_request_errors_total{
            reason=~"INTERNAL|INVARIANT_VIOLATION|OUTCOME_UNKNOWN|OVERLOADED|LOG_FENCED|STORAGE_ERROR|CORRUPT|TABLE_FULL"
          }[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} fails requests with {{ $labels.reason }}."
          description: "See its log, and this reason in the error reference."

      - alert: QuorumlogLoopBlocked
        expr: >-
          increase(quorumlog_loop_delay_seconds_bucket{le="+Inf"}[5m])
          - ignoring (le) increase(quorumlog_loop_delay_seconds_bucket{le="0.1"}[5m]) > 30
        labels: {severity: warning}
        annotations:
          summary: "The event loop of {{ $labels.instance }} is often more than 100 ms late."
          description: "See the event loop_blocked in its log, and check that it has enough CPU and memory."

      - alert: QuorumlogSlowDisk
        expr: histogram_quantile(0.99, rate(quorumlog_disk_flush_duration_seconds_bucket[5m])) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Flushes on {{ $labels.instance }} take longer than 250 ms."
          description: "Check the disk, and other programs that use it."

      - alert: QuorumlogDiskHangs
        expr: quorumlog_disk_delay_seconds > 5
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "A flush on {{ $labels.instance }} hangs."
          description: "Check the disk."

      - alert: QuorumlogDiskFillsUp
        expr: >-
          quorumlog_disk_free_bytes / quorumlog_disk_size_bytes < 0.3
          and predict_linear(quorumlog_disk_free_bytes[1h], 6 * 3600) < 0
          or quorumlog_disk_free_bytes < clamp_max(quorumlog_disk_size_bytes / 100, 1048576)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} will be full within six hours."
          description: "Lower the retention of topics, or add space."

      - alert: QuorumlogDiskFull
        expr: quorumlog_disk_full == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} refuses records, because its disk is full."
          description: "Free space, or lower the retention of topics."

      - alert: QuorumlogMovesWait
        expr: quorumlog_waiting_moves > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Moves of partitions that {{ $labels.instance }} leads wait for room on a disk."
          description: "`quorumlog cluster status` names the disk. Free space, or cancel the moves."

      - alert: QuorumlogCorruption
        expr: >-
          increase(quorumlog_corruptions_total[1h]) > 0
          or quorumlog_corruptions_total > 0 and time() - process_start_time_seconds < 3600
          or quorumlog_damaged_only_copies > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has found a damaged log."
          description: "See in its log whether the replica has recovered, and check the disk."

      - alert: QuorumlogQuarantinedFiles
        expr: quorumlog_quarantined_files{state="kept"} > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} keeps quarantined files, which may contain erased records."
          description: "`quorumlog cluster status` names them, and says how to read and delete them."

      - alert: QuorumlogBatchesDamaged
        expr: quorumlog_damaged_batches > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has corrupt batches that it cannot repair."
          description: "`quorumlog cluster status` names their offsets, and says what to do."

      - alert: QuorumlogReplicasUnreadable
        expr: quorumlog_unreadable_replicas > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot read some of its replicas."
          description: "`quorumlog cluster status` shows the error, such as a missing key."

      - alert: QuorumlogCleaningFails
        expr: increase(quorumlog_cleaning_failures_total[10m]) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Retention or compaction keeps failing on {{ $labels.instance }}."
          description: "See its log, and check the disk."

      - alert: QuorumlogObjectStorageFails
        expr: increase(quorumlog_object_storage_failures_total[5m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Object storage keeps failing on {{ $labels.instance }}."
          description: "See object_storage_failed in its log. Records stay on the disks until uploads work."

      - alert: QuorumlogErasureStuck
        expr: max by (job, topic, cause) (quorumlog_object_storage_erasure_stuck) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Deleted records of {{ $labels.topic }} stay in object storage. Cause: {{ $labels.cause }}."
          description: "`quorumlog cluster status` says what to do."

      - alert: QuorumlogWrongBucket
        expr: quorumlog_object_storage_wrong == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot read the cluster's objects: {{ $labels.reason }}."
          description: "Start it with the bucket and the keys of the cluster. See `quorumlog cluster status`."

      - alert: QuorumlogObjectsLost
        expr: quorumlog_object_storage_lost_objects > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has found missing or damaged objects in the bucket."
          description: "Run `quorumlog cluster check-objects` for their names, and for what to do."

      - alert: QuorumlogTwoClusters
        expr: quorumlog_other_cluster_nodes > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has found another cluster at the addresses of its own."
          description: "Run `quorumlog cluster status` with only this node in `--server`. It says what to do."

      - alert: QuorumlogClocksDisagree
        expr: max by (job, instance) (abs(quorumlog_peer_clock_offset_seconds)) > 5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The clock of {{ $labels.instance }} differs from a peer's clock."
          description: "Synchronize the clocks of all nodes."

      - alert: QuorumlogLowMemory
        expr: >-
          process_resident_memory_bytes / quorumlog_memory_limit_bytes > 0.85
          or (quorumlog_memory_total_bytes > 268435456) / quorumlog_memory_limit_bytes > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has nearly reached its limit of memory, or plans with more."
          description: "Give its container or machine more memory, and restart the node. If memory_bytes is set, match it to that memory."

      - alert: QuorumlogOpenFiles
        expr: process_open_fds / process_max_fds > 0.9 and on (job, instance) quorumlog_node_info
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has nearly reached its limit of open files."
          description: "Raise the limit, and restart the node."

      # In the last 14 days, or in the last fifth of a shorter lifetime. Tools renew before that.
      - alert: QuorumlogNearLimit
        expr: max by (job, limit, name) (quorumlog_limit_used / quorumlog_limit_maximum) >= 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "80 % or more of the limit {{ $labels.limit }} is used."
          description: "`quorumlog cluster status` says what happens at the limit, and what to do."

      - alert: QuorumlogCertificateExpires
        expr: >-
          quorumlog_certificate_expiry_timestamp_seconds - time()
          < clamp_max(
            (quorumlog_certificate_expiry_timestamp_seconds - quorumlog_certificate_start_timestamp_seconds) / 5,
            14 * 86400
          )
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The {{ $labels.certificate }} certificate on {{ $labels.instance }} expires soon, or has expired."
          description: "Replace it. Remove an authority that is no longer used from the file of tls_ca."

      - alert: QuorumlogCertificatesNotReloaded
        expr: quorumlog_certificate_reload_failed == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot use its new TLS files, and would not start with them."
          description: "See the cause in `quorumlog cluster status`, and correct the files."

      - alert: QuorumlogTokensExpire
        expr: max by (job) (quorumlog_tokens_expiring) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "Some tokens expire soon, or have just expired."
          description: "See `quorumlog token list`. Give the programs new tokens, and revoke the old ones."

      - alert: QuorumlogBackupTooOld
        expr: min by (job) (quorumlog_backup_age_seconds - quorumlog_backup_max_age_seconds) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The newest cluster backup is too old."
          description: "See the output of `quorumlog cluster backup`, and check that it still runs."

      - alert: QuorumlogGroupLags
        expr: max by (job, group, topic) (quorumlog_group_lag_seconds) > 600
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Group {{ $labels.group }} is more than ten minutes behind in {{ $labels.topic }}."
          description: "See `quorumlog group describe`. Check or add members, or delete the group if it is not used."

      - alert: QuorumlogCheckpointLags
        expr: max by (job, checkpoint, topic) (quorumlog_checkpoint_lag_seconds) > 600
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Checkpoint {{ $labels.checkpoint }} is more than ten minutes behind in {{ $labels.topic }}."
          description: "Check its consumer, or run `quorumlog checkpoint delete` if it is not used."

      # Records that a transaction holds back are no lag, so the two rules above miss them.
      - alert: QuorumlogTransactionOpenTooLong
        expr: max by (job, topic) (quorumlog_topic_open_transaction_seconds) > 900
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "A transaction has held back the readers of {{ $labels.topic }} for more than 15 minutes."
          description: "`quorumlog cluster status` names the partition and the transactional id, and says how to abort it."

      - alert: QuorumlogAbortedNotPurged
        expr: max by (job, topic) (quorumlog_topic_aborted_transactions) >= 25000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A partition of {{ $labels.topic }} has 25,000 or more aborted transactions, and refuses new transactions at 50,000."
          description: "`quorumlog cluster status` names the nodes for which the purge waits. Start them, give them space, or replace them."

      - alert: QuorumlogDeadLetters
        expr: max by (job, group, topic) (quorumlog_queue_dead_letters) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Group or queue {{ $labels.group }} has dead letters of {{ $labels.topic }}."
          description: "See `quorumlog dead-letters`, and redrive or discard them."

      - alert: QuorumlogQueueBlocked
        expr: max by (job, group, topic) (quorumlog_queue_blocked_partitions) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Queue {{ $labels.group }} has too many unfinished records of {{ $labels.topic }}, and later ones wait."
          description: "See `quorumlog queue describe`, and the limits of queues."

      - alert: QuorumlogUnreviewedLoss
        expr: max by (job, topic) (quorumlog_topic_loss_guard) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The loss guard of {{ $labels.topic }} refuses locks, fenced writes and transactions across partitions."
          description: "Follow the plan of the recovery, and then turn the guard off with the command in `quorumlog cluster status`."

      - alert: QuorumlogGroupOutOfRange
        expr: max by (job, group, topic) (quorumlog_group_deleted_records) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Records of {{ $labels.topic }} were deleted before group {{ $labels.group }} has read them."
          description: "Run the command that `quorumlog group describe` shows, or delete the group if it is not used."

      - alert: QuorumlogCheckpointOutOfRange
        expr: max by (job, checkpoint, topic) (quorumlog_checkpoint_deleted_records) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Records of {{ $labels.topic }} were deleted before checkpoint {{ $labels.checkpoint }} has reached them."
          description: "Move it to the start of the partitions that `quorumlog checkpoint list` names, or delete it if it is not used."

      - alert: QuorumlogMetricsIncomplete
        expr: increase(quorumlog_scrape_failures_total[10m]) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} omits the part {{ $labels.part }} of its metrics."
          description: "See the event metrics_incomplete in its log."
