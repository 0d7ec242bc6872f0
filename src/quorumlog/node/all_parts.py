"""Imports the parts of a node that the node of a directory imports only at their first use.

A node with a network loads them at its start. A new release is installed before the node is
restarted, and a later import would mix the code of two releases. It could also fail for lack of a
file descriptor, and would delay heartbeats.
"""

# The names are unused, because loading the modules is the purpose.
# ruff: noqa: F401
import google.protobuf.json_format

import quorumlog.api.admin.cluster_status
import quorumlog.api.admin.machine_status
import quorumlog.api.admin.object_check
import quorumlog.api.admin.open_transactions
import quorumlog.api.admin.partition_recovery
import quorumlog.api.admin.transaction_calls
import quorumlog.api.admin.usage_messages
import quorumlog.api.backup_service
import quorumlog.api.permissions_service
import quorumlog.api.proglog_service
import quorumlog.api.quotas_service
import quorumlog.api.reading.selection_stream
import quorumlog.api.reading.tail_readings
import quorumlog.api.reading.tail_stream
import quorumlog.api.records_service
import quorumlog.api.writing.produce_stream
import quorumlog.broker.admin.cluster
import quorumlog.broker.admin.new_partitions
import quorumlog.broker.backups.object_reading
import quorumlog.broker.backups.reading
import quorumlog.broker.backups.staging
import quorumlog.broker.group_stores.expiry
import quorumlog.broker.group_stores.moving
import quorumlog.broker.groups.assignor
import quorumlog.broker.groups.position_check
import quorumlog.broker.groups.queue_server
import quorumlog.broker.partition.record_counts
import quorumlog.broker.partition.scans
import quorumlog.broker.partition.table_log
import quorumlog.broker.partition.transaction_state
import quorumlog.broker.reconcilers.buckets.erasure
import quorumlog.broker.reconcilers.buckets.object_check
import quorumlog.broker.reconcilers.buckets.upkeep
import quorumlog.broker.reconcilers.cleaning.aborted
import quorumlog.broker.reconcilers.cleaning.producer_memory
import quorumlog.broker.reconcilers.leaders.drain
import quorumlog.broker.reconcilers.placement.balance
import quorumlog.broker.reconcilers.placement.growth
import quorumlog.broker.reconcilers.placement.replacement
import quorumlog.broker.reports.copies
import quorumlog.broker.table_deletion
import quorumlog.broker.transactions.sweep
import quorumlog.client.consuming.offset_lists
import quorumlog.eventstore.translation
import quorumlog.log.cleaning.compaction
import quorumlog.log.filtering.scanner
import quorumlog.log.following.follower
import quorumlog.log.format.kafka.columns
import quorumlog.log.format.kafka.translation
import quorumlog.node.scrubbing
import quorumlog.permissions.passwords
import quorumlog.replication.catch_up.segment_repair
import quorumlog.replication.catch_up.takeover
import quorumlog.tables.restoring
