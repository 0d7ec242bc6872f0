"""The list of all metrics of a node, with their help texts and labels.

A *family* is one metric in the sense of Prometheus: a name, and a *series* for each combination of
the values of its labels. The other modules of this folder measure the values, and refer to the
constants here. ``make pages`` writes docs/reference/metrics.md from this list, with a table for
each section.

Each definition has the name, the help text, and then the names of the labels.
"""

from quorumlog._base.runtime.metrics import Catalog

CATALOG = Catalog()
_counter, _gauge, _histogram = CATALOG.counter, CATALOG.gauge, CATALOG.histogram

CATALOG.begin_section("Node and process")
NODE_INFO = _gauge(
    "quorumlog_node_info",
    "Always 1. The labels identify the node.",
    *("node_id", "name", "rack", "version", "cluster_id"),
)
READY = _gauge("quorumlog_node_ready", "1 if /readyz reports that the node is ready.")
WORKER_UP = _gauge(
    "quorumlog_worker_up",
    "1 if the scrape has the series of this worker. Only on a node with several workers.",
    "worker",
)
CPU = _counter("process_cpu_seconds_total", "CPU time of the process.")
MEMORY = _gauge("process_resident_memory_bytes", "Resident memory of the process. Only on Linux.")
MEMORY_TOTAL = _gauge(
    "quorumlog_memory_total_bytes", "The total from which the process derives its memory budgets."
)
MEMORY_LIMIT = _gauge(
    "quorumlog_memory_limit_bytes",
    "The process's part of `memory_bytes`, of its container or of the machine, whichever is least. "
    "Only for `quorumlog serve`.",
)
OPEN_FDS = _gauge("process_open_fds", "Open file descriptors.")
MAX_FDS = _gauge("process_max_fds", "Limit of open file descriptors.")
START_TIME = _gauge("process_start_time_seconds", "Start of the node, since the Unix epoch.")

CATALOG.begin_section("Event loop")
LOOP_DELAY = _histogram(
    "quorumlog_loop_delay_seconds",
    "Time by which the event loop runs a timer late, measured ten times a second.",
)
WORK_TIME = _counter(
    "quorumlog_work_seconds_total",
    "CPU time of the event loop for each class of work: read, bulk_write, request, catch_up and "
    "maintenance, which can wait, and urgent for all else.",
    "work",
)
WORK_WAIT = _counter(
    "quorumlog_work_wait_seconds_total",
    "Time that steps have waited in the scheduler. Its rate is the mean length of the queue.",
    "work",
)
WAITING_READS = _gauge(
    "quorumlog_disk_reads_waiting", "Reads that wait for a reader thread or for the disk."
)
DISK_READS = _counter(
    "quorumlog_disk_reads_total",
    "Reads on a reader thread: scans, and all that the page cache could not serve.",
)
DISK_READ_TIME = _counter(
    "quorumlog_disk_read_seconds_total", "Duration of these reads, with their wait for a thread."
)

CATALOG.begin_section("Requests")
REQUEST_DURATION = _histogram(
    "quorumlog_request_duration_seconds",
    "Time until the response is ready, with or without an error. Each request in a stream of "
    "requests counts. Fetch, Watch, ReadLock and Receive include the time that they wait for news.",
    "method",
)
REQUEST_ERRORS = _counter(
    "quorumlog_request_errors_total",
    "Requests, commands of tables and streams that ended with an error. CANCELLED: the caller gave "
    "up a request, or its deadline passed.",
    *("method", "reason"),
)
OPEN_STREAMS = _gauge(
    "quorumlog_open_streams",
    "Streams that are open. The consumers of one client share a stream of Tail while they are "
    "near the end.",
    "method",
)
WAITING_CALLS = _gauge(
    "quorumlog_waiting_calls", "Calls at all ports that wait because the node is overloaded."
)
REFUSED_CALLS = _counter(
    "quorumlog_overload_refusals_total", "Calls that found the queue full, or waited too long."
)
HTTP_RESPONSES = _counter("quorumlog_http_responses_total", "Responses of the HTTP port.", "code")
HTTP_CONNECTIONS = _gauge("quorumlog_http_connections", "Open connections of the HTTP port.")
RESPONSE_MEMORY = _gauge(
    "quorumlog_response_memory_bytes",
    "Memory that the node holds for readers on all ports, with the copies of transports.",
)
RESPONSE_MEMORY_WAITS = _gauge(
    "quorumlog_response_memory_waiting_reads", "Reads that wait for that memory."
)
STALLED_CONNECTIONS = _counter(
    "quorumlog_stalled_connections_closed_total",
    "Connections that the node has closed, because they took no response while others waited for "
    "that memory.",
)

CATALOG.begin_section("Topics")
APPENDED_RECORDS = _counter(
    "quorumlog_topic_appended_records_total", "Records that this node appended as leader.", "topic"
)
APPENDED_BYTES = _counter(
    "quorumlog_topic_appended_bytes_total", "Size of these records, after compression.", "topic"
)
FETCHED_RECORDS = _counter(
    "quorumlog_topic_fetched_records_total",
    "Offsets that consumers and queues read from this node. A response that the consumers of one "
    "client share counts once.",
    "topic",
)
FETCHED_BYTES = _counter(
    "quorumlog_topic_fetched_bytes_total", "Size of the batches that they read.", "topic"
)
TOPIC_RECORDS = _gauge(
    "quorumlog_topic_records",
    "Offsets between start and end of the partitions that this node leads.",
    "topic",
)
TOPIC_SIZE = _gauge(
    "quorumlog_topic_size_bytes", "Size of the segments of all replicas on this node.", "topic"
)

CATALOG.begin_section("Kafka transactions")
OPEN_TRANSACTION_AGE = _gauge(
    "quorumlog_topic_open_transaction_seconds",
    "Age of the oldest open transaction in the partitions that this node leads, or 0. Only topics "
    "that have had a transaction have these three metrics.",
    "topic",
)
HELD_BACK_RECORDS = _gauge(
    "quorumlog_topic_held_back_records",
    "Records in those partitions that readers get only when open transactions have ended. They "
    "are no lag.",
    "topic",
)
ABORTED_TRANSACTIONS = _gauge(
    "quorumlog_topic_aborted_transactions",
    "Aborted transactions that are not purged yet: the most in one of those partitions. At 50,000, "
    "it refuses new transactions.",
    "topic",
)

CATALOG.begin_section("Raft")
METADATA_HAS_LEADER = _gauge(
    "quorumlog_metadata_has_leader", "1 if this node knows a leader of the metadata."
)
METADATA_IS_LEADER = _gauge("quorumlog_metadata_is_leader", "1 if this node leads the metadata.")
METADATA_TERM = _gauge("quorumlog_metadata_term", "Raft term of the metadata.")
METADATA_COMMIT_INDEX = _gauge(
    "quorumlog_metadata_commit_index", "Commit index of the metadata on this node."
)
CLUSTER_NODES = _gauge("quorumlog_cluster_nodes", "Nodes of the cluster, without removed ones.")
CLUSTER_TOPICS = _gauge("quorumlog_cluster_topics", "Topics and tables of the cluster.")
CLUSTER_PARTITIONS = _gauge("quorumlog_cluster_partitions", "Partitions of the cluster.")
LOSS_GUARD = _gauge(
    "quorumlog_topic_loss_guard",
    "1 while the loss guard of the topic or table is on. Missing otherwise.",
    "topic",
)
BACKUP_AGE = _gauge(
    "quorumlog_backup_age_seconds",
    "Age of the newest backup of `quorumlog cluster backup`. Missing before the first one.",
)
BACKUP_MAX_AGE = _gauge(
    "quorumlog_backup_max_age_seconds", "The `--max-age` of that backup. Missing if it is off."
)
REPLICAS = _gauge(
    "quorumlog_replicas",
    "Replicas of partitions on this node. The state is leader, follower, leaderless (it knows no "
    "leader), recovering (it lost data, and cannot lead) or closed.",
    "state",
)
QUIESCED = _gauge(
    "quorumlog_quiesced_replicas", "Replicas without timers and heartbeats of their own."
)
UNDER_REPLICATED = _gauge(
    "quorumlog_under_replicated_partitions",
    "Partitions that this node leads, and of which a replica is missing or not in sync.",
)
TWO_REPLICAS = _gauge(
    "quorumlog_two_replica_partitions",
    "Partitions that this node leads, and that stay at two replicas although the cluster has three "
    "nodes. They survive no failure.",
)
LOADING_REPLICAS = _gauge(
    "quorumlog_loading_replicas",
    "Replicas on this node that cannot serve until they have loaded a state: log, table or key "
    "index.",
    "state",
)
LOADING_BACKLOG = _gauge(
    "quorumlog_loading_backlog",
    "What these replicas still have to load: batches of a log, and otherwise offsets.",
    "state",
)
WAITING_MOVES = _gauge(
    "quorumlog_waiting_moves",
    "Partitions that this node leads, and whose new replicas have no room on their disks.",
)
LEADER_CHANGES = _counter(
    "quorumlog_raft_leader_changes_total",
    "New leaders that the replicas on this node have seen. The kind is metadata or partition.",
    "kind",
)
UNCOMMITTED = _gauge(
    "quorumlog_raft_uncommitted_batches",
    "Batches that wait for a majority, in the partitions that this node leads.",
)
UNAPPLIED = _gauge(
    "quorumlog_raft_unapplied_batches", "Committed batches that this node has not applied yet."
)
FOLLOWERS_BEHIND = _gauge(
    "quorumlog_follower_replicas_out_of_sync",
    "Replicas on the peer that are not in sync, in the partitions that this node leads.",
    "peer",
)
FOLLOWER_LAG_RECORDS = _gauge(
    "quorumlog_follower_lag_records",
    "Estimate of the records that these replicas are missing.",
    "peer",
)
FOLLOWER_LAG_SECONDS = _gauge(
    "quorumlog_follower_lag_seconds",
    "Longest time for which one of these replicas has been missing a record.",
    "peer",
)

CATALOG.begin_section("Disk and retention")
FLUSH_DURATION = _histogram(
    "quorumlog_disk_flush_duration_seconds",
    "Time to write and fsync a log or a vote, including the wait for a thread. With "
    "fsync=interval, most flushes of a topic only write.",
)
JOURNAL_FLUSHES = _counter("quorumlog_journal_flushes_total", "Flushes of the journal.")
JOURNAL_APPENDS = _counter(
    "quorumlog_journal_appends_total", "Flushes of single partitions that these have replaced."
)
JOURNAL_SIZE = _gauge("quorumlog_journal_size_bytes", "Size of the journal.")
DISK_DELAY = _gauge(
    "quorumlog_disk_delay_seconds",
    "Time by which recent flushes exceeded the heartbeat interval. It grows while a flush hangs.",
)
DISK_SIZE = _gauge("quorumlog_disk_size_bytes", "Size of the file system of the data directory.")
DISK_FREE = _gauge("quorumlog_disk_free_bytes", "Space in it that the node can use.")
DISK_FULL = _gauge("quorumlog_disk_full", "1 while the node refuses records for lack of space.")
CORRUPTIONS = _counter("quorumlog_corruptions_total", "Times that the node found a corrupt log.")
REPAIRED_BATCHES = _counter(
    "quorumlog_repaired_batches_total",
    "Corrupt batches that the node has replaced, by a copy or after an accepted loss.",
)
REPAIRED_BYTES = _counter("quorumlog_repaired_bytes_total", "Bytes that it has written for them.")
DAMAGED_BATCHES = _gauge(
    "quorumlog_damaged_batches",
    "Corrupt batches that the node has found, and could not repair yet.",
)
UNREADABLE_REPLICAS = _gauge(
    "quorumlog_unreadable_replicas",
    "Replicas whose data the node could not read in the last 10 minutes for another reason than "
    "corruption, such as a missing key.",
)
VERIFIED = _gauge(
    "quorumlog_verified_timestamp_seconds",
    "When this node last scrubbed a whole replica and found no corruption, since the Unix epoch: "
    "the oldest time of the open replicas of a topic, or of (metadata). 0: never.",
    "topic",
)
UNINDEXED_RECORDS = _gauge(
    "quorumlog_key_index_missing_records",
    "Records that the key indexes of this node lack: those of the last second, or the rest of a "
    "build or conversion.",
)
DAMAGED_ONLY_COPIES = _gauge(
    "quorumlog_damaged_only_copies",
    "Open partitions with one replica in which the node has found corruption since its start.",
)
QUARANTINED_FILES = _gauge(
    "quorumlog_quarantined_files",
    "Quarantined files. Those that are `waiting` are deleted once their partition confirms them. "
    "Those that are `kept` need an operator.",
    "state",
)
QUARANTINED_BYTES = _gauge("quorumlog_quarantined_bytes", "The size of these files.", "state")
EXPIRED_RECORDS = _counter(
    "quorumlog_retention_deleted_records_total", "Offsets that this node deleted as leader."
)
FREED_BYTES = _counter(
    "quorumlog_retention_freed_bytes_total", "Size of the segments that this node removed."
)
COMPACTED_RECORDS = _counter(
    "quorumlog_compaction_removed_records_total", "Records that compaction removed on this node."
)
COMPACTED_BYTES = _counter(
    "quorumlog_compaction_freed_bytes_total", "Space that compaction freed on this node."
)
CLEANING_FAILURES = _counter(
    "quorumlog_cleaning_failures_total", "Steps of retention or compaction that failed."
)

CATALOG.begin_section("Object storage")
OBJECT_BYTES = _gauge(
    "quorumlog_object_storage_bytes",
    "Size of the objects of the partitions that this node leads.",
    "topic",
)
ERASED_OFFSET = _gauge(
    "quorumlog_object_storage_erased_offset",
    "With cleanup scavenge, what was deleted before this offset is erased from the bucket. The "
    "lowest of the partitions that this node leads.",
    "topic",
)
ERASURE_STUCK = _gauge(
    "quorumlog_object_storage_erasure_stuck",
    "Partitions that this node leads whose cleanup cannot remove records from the bucket. The "
    "cause is compact, replicas, objects or folder. Only the last has a folder.",
    "topic",
    "cause",
    "folder",
)
UPLOADED_BYTES = _counter(
    "quorumlog_object_storage_uploaded_bytes_total", "Bytes that this node wrote to the bucket."
)
DOWNLOADED_BYTES = _counter(
    "quorumlog_object_storage_downloaded_bytes_total", "Bytes that this node read from the bucket."
)
OBJECT_CACHE = _gauge("quorumlog_object_storage_cache_bytes", "Downloaded bytes in memory.")
OBJECT_FAILURES = _counter(
    "quorumlog_object_storage_failures_total", "Uploads, reads and deletions that failed."
)
WRONG_BUCKET = _gauge(
    "quorumlog_object_storage_wrong",
    "1 if this node cannot read the cluster's objects. The reason is no_bucket, other_bucket or "
    "missing_key.",
    "reason",
)
LOST_OBJECTS = _gauge(
    "quorumlog_object_storage_lost_objects",
    "Objects that are missing, corrupt or archived, of the partitions that this node checks.",
)

CATALOG.begin_section("Gossip and peers")
GOSSIP_MEMBERS = _gauge(
    "quorumlog_gossip_members",
    "Members that gossip knows, without removed nodes that have stopped. The state is alive, "
    "suspect, failed or left.",
    "state",
)
GOSSIP_REJECTED = _counter(
    "quorumlog_gossip_rejected_messages_total", "Messages that gossip ignored.", "reason"
)
GOSSIP_UNSENT = _counter(
    "quorumlog_gossip_unsent_packets_total", "Packets that gossip could not send."
)
PEER_CONNECTED = _gauge(
    "quorumlog_peer_connected", "1 if this node has a replication stream with the peer.", "peer"
)
OTHER_CLUSTER_NODES = _gauge(
    "quorumlog_other_cluster_nodes",
    "Nodes of other clusters that run at the address of a member, or take this node for a member.",
)
CLOCK_OFFSET = _gauge(
    "quorumlog_peer_clock_offset_seconds",
    "Time by which the wall clock of the peer is ahead of this node's clock.",
    "peer",
)

CATALOG.begin_section("Groups and queues")
_GROUP = ("group", "topic")
LAG_RECORDS = _gauge(
    "quorumlog_group_lag_records",
    "Records that the group has not committed, or that the queue has not finished.",
    *_GROUP,
)
MAX_LAG_RECORDS = _gauge(
    "quorumlog_group_max_lag_records", "The same in the partition that has the most.", *_GROUP
)
LAG_SECONDS = _gauge(
    "quorumlog_group_lag_seconds",
    "Age of the oldest of these records, including delayed records of a queue.",
    *_GROUP,
)
GROUP_DELETED = _gauge(
    "quorumlog_group_deleted_records",
    "Records that were deleted before the group or queue has finished them.",
    *_GROUP,
)
MEMBERS = _gauge(
    "quorumlog_group_members", "Consumers of the group or queue that read the topic.", *_GROUP
)
DELIVERED = _gauge(
    "quorumlog_queue_delivered_records", "Records that queue consumers have.", *_GROUP
)
WAITING = _gauge(
    "quorumlog_queue_waiting_records",
    "Records that wait for a retry, for their time, or for an earlier record of their key.",
    *_GROUP,
)
BLOCKED = _gauge(
    "quorumlog_queue_blocked_partitions",
    "Partitions whose later records wait, because the queue is at a limit of unfinished records.",
    *_GROUP,
)
DEAD_LETTERS = _gauge(
    "quorumlog_queue_dead_letters",
    "Dead letters of a queue or a consumer group that were not redriven.",
    *_GROUP,
)
UNMEASURED = _gauge(
    "quorumlog_group_unmeasured_partitions",
    "Partitions that are missing from these figures, because their leaders did not respond.",
)
LAG_AGE = _gauge(
    "quorumlog_group_measurement_age_seconds",
    "Age of the oldest of these figures. It grows if the groups have to take turns.",
)

CATALOG.begin_section("Checkpoints")
CHECKPOINT_LAG_RECORDS = _gauge(
    "quorumlog_checkpoint_lag_records",
    "Records after the checkpoint, in the partitions that this node leads and in which it is set.",
    *("checkpoint", "topic"),
)
CHECKPOINT_LAG_SECONDS = _gauge(
    "quorumlog_checkpoint_lag_seconds", "Age of the oldest of these records.", "checkpoint", "topic"
)
CHECKPOINT_DELETED = _gauge(
    "quorumlog_checkpoint_deleted_records",
    "Offsets after the checkpoint that were deleted. They are no lag.",
    *("checkpoint", "topic"),
)

CATALOG.begin_section("Tables, leases and locks")
TABLE_KEYS = _gauge("quorumlog_table_keys", "Keys of the table, at its leader.", "table")
TABLE_MEMORY = _gauge(
    "quorumlog_table_memory_bytes", "Estimate of the memory of the replica on this node.", "table"
)
LEASES = _gauge("quorumlog_table_leases", "Leases, including lock leases, at the leader.", "table")
EXPIRED_LEASES = _counter(
    "quorumlog_table_expired_leases_total",
    "Leases that this node ended as leader, because they were not renewed.",
    "table",
)
LOCK_HOLDERS = _gauge(
    "quorumlog_table_lock_holders", "Holders of locks and semaphores, at the leader.", "table"
)
LOCK_WAITERS = _gauge(
    "quorumlog_table_lock_waiters", "Leases that wait for a lock, at the leader.", "table"
)
TRANSACTIONS = _gauge(
    "quorumlog_table_undelivered_transactions",
    "Committed transactions whose parts have not reached other partitions, at the leader.",
    "table",
)

CATALOG.begin_section("Certificates and tokens")
CERTIFICATE_EXPIRY = _gauge(
    "quorumlog_certificate_expiry_timestamp_seconds",
    "Expiry of a certificate in use, since the Unix epoch. The certificate is node (its own, or an "
    "intermediate one that ends earlier) or authority (the trusted one to replace first).",
    "certificate",
)
CERTIFICATE_START = _gauge(
    "quorumlog_certificate_start_timestamp_seconds", "Start of its validity.", "certificate"
)
CERTIFICATES_REFUSED = _gauge(
    "quorumlog_certificate_reload_failed",
    "1 while the node keeps its old certificates, because it cannot use the present files.",
)
TOKENS = _gauge("quorumlog_tokens", "Tokens of the cluster, including expired ones.")
EXPIRING_TOKENS = _gauge(
    "quorumlog_tokens_expiring", "Tokens that may be in use, and expire soon or have just expired."
)
TOKEN_EXPIRY = _gauge(
    "quorumlog_token_expiry_timestamp_seconds",
    "First expiry of these tokens, or else of any that may be in use, since the Unix epoch.",
)

CATALOG.begin_section("Clients and quotas")
CLIENT_CONNECTIONS = _gauge(
    "quorumlog_client_connections",
    "Connections of clients to this node, as `cluster clients` lists them.",
    "protocol",
)
QUOTA_LIMIT = _gauge("quorumlog_quota_limit", "A limit of a quota.", "subject", "limit")
QUOTA_USED = _gauge(
    "quorumlog_quota_used",
    "Its use: rates and connections on this node, the others in the whole cluster.",
    *("subject", "limit"),
)
QUOTA_DELAY = _counter(
    "quorumlog_quota_delay_seconds_total",
    "Time for which this rate has held requests and responses, since it was last changed.",
    *("subject", "limit"),
)

CATALOG.begin_section("Limits")
LIMIT_USED = _gauge(
    "quorumlog_limit_used",
    "Use of a limit, at one node. For tables, topics and nodes, it is the highest use, and has a "
    "name from 80 % on.",
    *("limit", "name"),
)
LIMIT_MAXIMUM = _gauge("quorumlog_limit_maximum", "The value of that limit.", "limit", "name")

CATALOG.begin_section("Scrapes")
SCRAPE_FAILURES = _counter(
    "quorumlog_scrape_failures_total",
    "Times that a part of the metrics was skipped, because it failed or its disk hung.",
    "part",
)
