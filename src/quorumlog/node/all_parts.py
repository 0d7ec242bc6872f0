"""Imports the parts of a node that the node of a directory imports only at their first use.

A node with a network loads them at its start. A new release is installed before the node is
restarted, and a later import would mix the code of two releases. It could also fail for lack of a
file descriptor, and would delay heartbeats.
"""

# The names are unused, because loading the modules is the purpose.
# ruff: noqa: F401
import google.protobuf.json_format

import quorumlog.admin.cluster
import quorumlog.admin.new_partitions
import quorumlog.admin.scavenging
import quorumlog.api.admin.cluster_status
import quorumlog.api.admin.loss_acceptance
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
import quorumlog.api.reading.tail_stream
import quorumlog.api.records_service
import quorumlog.api.serving.wire_fields
import quorumlog.api.writing.produce_stream
import quorumlog.broker.backups.object_reading
import quorumlog.broker.backups.reading
import quorumlog.broker.backups.staging
import quorumlog.broker.fetcher
import quorumlog.broker.table_deletion
import quorumlog.cleaning.aborted
import quorumlog.cleaning.producer_memory
import quorumlog.client.consuming.offset_lists
import quorumlog.client.routing.kept_streams
import quorumlog.control.leaders.drain
import quorumlog.control.liveness
import quorumlog.control.members.metadata_voters
import quorumlog.control.members.reachability
import quorumlog.control.metadata_rescue
import quorumlog.control.partition_contents
import quorumlog.control.placement.balance
import quorumlog.control.placement.growth
import quorumlog.control.placement.move_room
import quorumlog.control.placement.replacement
import quorumlog.control.purge
import quorumlog.control.quarantine
import quorumlog.eventstore.translation
import quorumlog.groups.assignor
import quorumlog.groups.position_check
import quorumlog.groups.queue_server
import quorumlog.groups.stores.expiry
import quorumlog.groups.stores.moving
import quorumlog.log.cleaning.compaction
import quorumlog.log.filtering.scanner
import quorumlog.log.following.follower
import quorumlog.log.holes.flipped_bits
import quorumlog.log.key_index.conversion
import quorumlog.log.key_index.runs.store
import quorumlog.log.positions.reader
import quorumlog.node.scrub_calls
import quorumlog.node.scrubbing
import quorumlog.partition.append_groups
import quorumlog.partition.position_files
import quorumlog.partition.read_groups
import quorumlog.partition.record_counts
import quorumlog.partition.scans
import quorumlog.partition.searches
import quorumlog.partition.table_log
import quorumlog.partition.transaction_state
import quorumlog.permissions.passwords
import quorumlog.protocol.deleted_events
import quorumlog.protocol.table_results
import quorumlog.replication.catch_up.recovery
import quorumlog.replication.catch_up.rejoin
import quorumlog.replication.catch_up.takeover
import quorumlog.replication.journal.salvage
import quorumlog.replication.quarantine.clearing
import quorumlog.replication.quarantine.reconciler
import quorumlog.replication.repair.repairs
import quorumlog.status.reports.copies
import quorumlog.status.safety
import quorumlog.status.survey
import quorumlog.status.usage
import quorumlog.status.warnings
import quorumlog.tables.restoring
import quorumlog.tiering.erasure
import quorumlog.tiering.holders
import quorumlog.tiering.identity
import quorumlog.tiering.object_check
import quorumlog.tiering.upkeep
import quorumlog.tiering.uploads
import quorumlog.transactions.sweep
from quorumlog.log.format import loops

loops.import_all()
