"""The numbers in docs/reference/limits.md are the constants of the code."""

import re

import pytest

from docs.examples import ROOT
from quorumlog import types
from quorumlog.client import defaults
from quorumlog.client.consuming import budget, topic_finder
from quorumlog.client.groups import stuck
from quorumlog.client.groups.letters import redriving, writing
from quorumlog.client.producing import deduplication
from quorumlog.eventstore import limits as events
from quorumlog.eventstore.aggregates import cache
from quorumlog.log import state_snapshot
from quorumlog.log.filtering import read_filter
from quorumlog.log.format import batch
from quorumlog.protocol import group_letters, names, queue_notes, stuck_records, topic_config
from quorumlog.protocol import table_limits as tables
from quorumlog.replicated import machine
from quorumlog.replicated import state as requests
from quorumlog.replication.config import ReplicationConfig
from quorumlog.replication.journal.config import JournalConfig
from quorumlog.server.broker.limits import Limits
from quorumlog.server.groups import dead_letters, queue_state
from quorumlog.server.groups.stores import shared
from quorumlog.server.http import bodies
from quorumlog.server.http import limits as http
from quorumlog.server.kafka import fetch_session, session, unanswered
from quorumlog.server.kafka.groups import limits as kafka_groups
from quorumlog.server.metadata import deleted, model, permissions, quotas
from quorumlog.server.node.metrics import limit_use
from quorumlog.server.partition import client_state, producer_snapshot, transaction_values
from quorumlog.server.transactions import limits as transactions

PAGE = (ROOT / "docs" / "reference" / "limits.md").read_text("utf-8")
UNITS = {"": 1, "KiB": 2**10, "MiB": 2**20, "GiB": 2**30}

CONSTANTS: dict[str, list[float]] = {
    "record, with key and headers": [types.MAX_RECORD_BYTES, types.MAX_CONFIGURED_RECORD_BYTES],
    "batch": [types.MAX_BATCH_BYTES, batch.MAX_RECORDS_PER_BATCH],
    "topic name": [names.MAX_NAME_CHARACTERS],
    "partitions of a topic": [model.MAX_PARTITIONS_PER_TOPIC],
    "topic settings": [topic_config.MIN_SEGMENT_BYTES, topic_config.MAX_SEGMENT_BYTES],
    "deleted topics": [deleted.MAX_KEPT, model.MAX_PARTITIONS],
    "producer buffer": [defaults.DEFAULT_BUFFER_BYTES],
    "idempotent producers of a partition": [producer_snapshot.MAX_PRODUCERS],
    "fetch response": [Limits().fetch_bytes, Limits().max_fetch_bytes],
    "consumer prefetch": [defaults.DEFAULT_PREFETCH_BYTES, budget.SLOW_PREFETCH_BYTES],
    "consumer memory": [budget.LIMIT_BYTES, budget.RESERVE_BYTES],
    "topics of a prefix or a group member": [topic_finder.MAX_TOPICS],
    "`contains` filter": [read_filter.MAX_CONTAINS_BYTES],
    "checkpoint name": [client_state.MAX_CHECKPOINT_NAME_BYTES],
    "name of a group, instance or queue": [names.MAX_GROUP_CHARACTERS],
    "group expiry": [model.MIN_EXPIRE_GROUPS_S],
    "`connect_timeout_s`": [defaults.DEFAULT_CONNECT_TIMEOUT_S],
    "`request_timeout_s`": [defaults.DEFAULT_REQUEST_TIMEOUT_S],
    "`delivery_timeout_s`": [defaults.DEFAULT_DELIVERY_TIMEOUT_S],
    "`retry_timeout_s`": [defaults.DEFAULT_RETRY_TIMEOUT_S],
    "stream name, subject": [events.MAX_STREAM_BYTES],
    "event type, correlation id, causation id": [events.MAX_TYPE_BYTES],
    "metadata of an event": [events.MAX_METADATA_BYTES],
    "cached aggregates": [cache.MAX_SNAPSHOTS, cache.MAX_BYTES],
    "table": [tables.MAX_TABLE_BYTES],
    "key, lock name": [tables.MAX_KEY_BYTES],
    "value": [tables.MAX_VALUE_BYTES, tables.MAX_LEASE_VALUE_BYTES],
    "keys of a lease": [tables.MAX_LEASE_KEYS],
    "holders and waiters of a lock": [tables.MAX_LOCK_QUEUE],
    "transaction": [
        tables.MAX_OPERATIONS,
        tables.MAX_OPERATIONS,
        tables.MAX_RECORDS,
        tables.MAX_COMMAND_BYTES,
    ],
    "undelivered transactions of a table": [tables.MAX_PENDING_TRANSACTIONS],
    "unfinished jobs of a partition": [queue_state.MAX_UNFINISHED, queue_state.MAX_PENDING],
    "ranges of a queue's dead letters that were picked out of their order": [
        queue_notes.MAX_PICKED_RANGES
    ],
    "dead letters on the way to their topic": [dead_letters.MAX_BACKLOG],
    "redriven, unfinished records of a consumer group": [
        redriving.MAX_REDRIVEN,
        redriving.MAX_KEYS,
    ],
    "dead letters that are redriven or discarded out of their order": [group_letters.MAX_COPIES],
    "killed writers of dead letters, and replays of a partition": [
        writing.MAX_WRITERS,
        group_letters.MAX_REPEATS,
    ],
    "stuck records of a consumer group": [
        stuck_records.MAX_STUCK,
        stuck._MAX_NAMED,
        stuck_records.MAX_SKIPS,
    ],
    "id for `append_once`": [deduplication.MAX_ID_BYTES],
    "command or result of a state machine": [machine.MAX_COMMAND_BYTES],
    "remembered results": [requests.MAX_REQUESTS, requests.MAX_BYTES],
    "snapshot of a state machine": [state_snapshot.MAX_STATE_BYTES],
    "`partitions`": [model.MAX_PARTITIONS],
    "`created_partitions`": [limit_use.MAX_CREATED_PARTITIONS],
    "`rules`, `tokens`": [permissions.MAX_RULES],
    "`quotas`": [quotas.MAX_QUOTAS],
    "`checkpoints`": [client_state.MAX_CHECKPOINTS],
    "`shared_group_bytes`": [shared.room_for_new_groups_bytes()],
    "`active_groups`, `active_group_bytes`": [kafka_groups.MAX_GROUPS, kafka_groups.MAX_NODE_BYTES],
    "`transactional_id_bytes`": [transactions.ROOM_FOR_NEW_IDS_BYTES],
    "`unfinished_transactions`": [transactions.MAX_UNFINISHED, transactions.MAX_UNDELIVERED_PER_ID],
    "`open_transactions`": [transaction_values.MAX_OPEN],
    "unflushed and uncommitted bytes of a replica": [ReplicationConfig().max_pending_bytes],
    "journal": [JournalConfig().max_bytes],
    "request": [session.MAX_REQUEST_BYTES, session.MAX_OPEN_REQUEST_BYTES],
    "unanswered batches of a connection": [unanswered.MAX_BATCHES, unanswered.MAX_BYTES],
    "partitions in fetch sessions": [
        fetch_session.MAX_PARTITIONS,
        fetch_session.MAX_PARTITIONS_OF_NODE,
    ],
    "Kafka settings of a topic": [topic_config.MAX_KAFKA_SETTINGS_BYTES],
    "group": [kafka_groups.MAX_MEMBERS, kafka_groups.MAX_GROUP_BYTES, shared.MAX_GROUP_BYTES],
    "subscription in the new group protocol": [
        kafka_groups.MAX_TOPICS,
        kafka_groups.MAX_MEMBER_BYTES,
        kafka_groups.MAX_PATTERN_BYTES,
    ],
    "group id": [shared.MAX_ID_BYTES],
    "transactional id": [transactions.MAX_ID_BYTES],
    "Kafka transaction": [
        transactions.MAX_PARTITIONS,
        transactions.MAX_GROUPS,
        transactions.MAX_GROUP_ID_BYTES,
    ],
    "aborted transactions of a partition": [transaction_values.MAX_ABORTED],
    "pending offsets of a group": [
        transactions.MAX_PENDING_BYTES,
        transactions.MAX_PENDING_BYTES_PER_PARTITION,
    ],
    "gRPC message": [types.MAX_MESSAGE_BYTES],
    "records of an HTTP request": [bodies.MAX_RECORDS],
    "partitions of an HTTP read": [http.MAX_READ_PARTITIONS, http.MAX_WAITING_PARTITIONS],
}
"""By the first cell of a row: the first numbers of its last cell."""


@pytest.mark.parametrize("what", CONSTANTS)
def test_a_row_has_the_numbers_of_the_code(what: str) -> None:
    (row,) = (line for line in PAGE.splitlines() if line.startswith(f"| {what} |"))
    found = re.findall(r"(\d+(?:,\d{3})*)(?: ([KMG]iB))?", row.rpartition(" | ")[2])
    numbers = [int(digits.replace(",", "")) * UNITS[unit] for digits, unit in found]
    assert numbers[: len(CONSTANTS[what])] == CONSTANTS[what]
