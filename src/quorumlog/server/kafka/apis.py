"""The list of the Kafka requests that a node serves.

A session finds the handler of each request here, and ApiVersions tells clients the same list. So
clients refuse by themselves what needs another request.
"""

from typing import Final

from quorumlog.server.kafka.call import AnyApi
from quorumlog.server.kafka.requests import (
    add_offsets_to_txn,
    add_partitions_to_txn,
    alter_configs,
    alter_partition_reassignments,
    alter_user_scram_credentials,
    api_versions,
    consumer_group_describe,
    consumer_group_heartbeat,
    create_acls,
    create_partitions,
    create_topics,
    delete_acls,
    delete_groups,
    delete_records,
    delete_topics,
    describe_acls,
    describe_client_quotas,
    describe_cluster,
    describe_configs,
    describe_groups,
    describe_log_dirs,
    describe_producers,
    describe_topic_partitions,
    describe_transactions,
    describe_user_scram_credentials,
    elect_leaders,
    end_txn,
    fetch,
    find_coordinator,
    heartbeat,
    incremental_alter_configs,
    init_producer_id,
    join_group,
    leave_group,
    list_groups,
    list_offsets,
    list_partition_reassignments,
    list_transactions,
    metadata,
    offset_commit,
    offset_delete,
    offset_fetch,
    offset_for_leader_epoch,
    produce,
    sasl_authenticate,
    sasl_handshake,
    share_group_heartbeat,
    sync_group,
    txn_offset_commit,
)

_SERVED: Final[list[AnyApi]] = [
    # connections
    sasl_handshake.API,
    sasl_authenticate.API,
    metadata.API,
    describe_cluster.API,
    describe_log_dirs.API,
    # records
    init_producer_id.API,
    produce.API,
    fetch.API,
    list_offsets.API,
    offset_for_leader_epoch.API,
    describe_producers.API,
    # transactions
    add_partitions_to_txn.API,
    add_offsets_to_txn.API,
    txn_offset_commit.API,
    end_txn.API,
    describe_transactions.API,
    list_transactions.API,
    # permissions
    describe_acls.API,
    create_acls.API,
    delete_acls.API,
    describe_user_scram_credentials.API,
    alter_user_scram_credentials.API,
    describe_client_quotas.API,
    # topics
    describe_topic_partitions.API,
    create_topics.API,
    delete_topics.API,
    create_partitions.API,
    delete_records.API,
    describe_configs.API,
    alter_configs.API,
    incremental_alter_configs.API,
    # replicas and leaders
    alter_partition_reassignments.API,
    list_partition_reassignments.API,
    elect_leaders.API,
    # groups
    find_coordinator.API,
    join_group.API,
    sync_group.API,
    heartbeat.API,
    leave_group.API,
    offset_commit.API,
    offset_fetch.API,
    offset_delete.API,
    describe_groups.API,
    list_groups.API,
    delete_groups.API,
    consumer_group_heartbeat.API,
    consumer_group_describe.API,
    share_group_heartbeat.API,
]

APIS: Final = {api.request.KEY: api for api in (api_versions.api_for(_SERVED), *_SERVED)}
"""By their keys: the number with which the header of a request says what it is."""
