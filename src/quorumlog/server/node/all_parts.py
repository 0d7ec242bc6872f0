"""Imports the parts of a node that the node of a directory imports only at their first use.

A node with a network loads them at its start. A new release is installed before the node is
restarted, and a later import would mix the code of two releases. It could also fail for lack of a
file descriptor, and would delay heartbeats.
"""

# The names are unused, because loading the modules is the purpose.
# ruff: noqa: F401
import google.protobuf.json_format

import quorumlog._shared.permissions.passwords
import quorumlog._shared.tables.restoring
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
import quorumlog.client.consuming.offset_lists
import quorumlog.client.routing.kept_streams
import quorumlog.eventstore.translation
import quorumlog.log._pb.columns_pb2
import quorumlog.log.cleaning.compaction
import quorumlog.log.filtering.scanner
import quorumlog.log.following.follower
import quorumlog.log.format.partitioners
import quorumlog.log.holes.flipped_bits
import quorumlog.log.key_index.query_read
import quorumlog.log.key_index.runs.store
import quorumlog.log.key_index.sqlite_index
import quorumlog.log.positions.reader
import quorumlog.protocol.deleted_events
import quorumlog.protocol.table_results
import quorumlog.replication.catch_up.recovery
import quorumlog.replication.catch_up.rejoin
import quorumlog.replication.catch_up.takeover
import quorumlog.replication.journal.salvage
import quorumlog.replication.quarantine.clearing
import quorumlog.replication.quarantine.reconciler
import quorumlog.replication.repair.repairs
import quorumlog.server.admin.cluster
import quorumlog.server.admin.new_partitions
import quorumlog.server.admin.scavenging
import quorumlog.server.broker.backups.object_reading
import quorumlog.server.broker.backups.reading
import quorumlog.server.broker.backups.staging
import quorumlog.server.broker.fetcher
import quorumlog.server.broker.table_deletion
import quorumlog.server.cleaning.aborted
import quorumlog.server.cleaning.producer_memory
import quorumlog.server.control.leaders.drain
import quorumlog.server.control.liveness
import quorumlog.server.control.members.metadata_voters
import quorumlog.server.control.members.reachability
import quorumlog.server.control.metadata_rescue
import quorumlog.server.control.partition_contents
import quorumlog.server.control.placement.balance
import quorumlog.server.control.placement.growth
import quorumlog.server.control.placement.move_room
import quorumlog.server.control.placement.replacement
import quorumlog.server.control.purge
import quorumlog.server.control.quarantine
import quorumlog.server.control.read_caches
import quorumlog.server.groups.assignor
import quorumlog.server.groups.position_check
import quorumlog.server.groups.queue_server
import quorumlog.server.groups.readers
import quorumlog.server.groups.stores.expiry
import quorumlog.server.groups.stores.moving
import quorumlog.server.node.scrub_calls
import quorumlog.server.node.scrubbing
import quorumlog.server.partition.append_groups
import quorumlog.server.partition.position_files
import quorumlog.server.partition.read_groups
import quorumlog.server.partition.record_counts
import quorumlog.server.partition.scans
import quorumlog.server.partition.searches
import quorumlog.server.partition.table_log
import quorumlog.server.partition.transaction_state
import quorumlog.server.status.reports.copies
import quorumlog.server.status.safety
import quorumlog.server.status.survey
import quorumlog.server.status.usage
import quorumlog.server.status.warnings
import quorumlog.server.tiering.erasure
import quorumlog.server.tiering.holders
import quorumlog.server.tiering.identity
import quorumlog.server.tiering.object_check
import quorumlog.server.tiering.upkeep
import quorumlog.server.tiering.uploads
import quorumlog.server.transactions.sweep
from quorumlog.log.format import loops

loops.import_all()
