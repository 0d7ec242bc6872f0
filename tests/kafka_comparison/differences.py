"""The differences from Kafka that scenarios see, and that stay."""

from enum import Enum, unique

from support.comparison.pair import Known


@unique
class Difference(Enum):
    """Each value is the text in docs/reference/kafka.md that gives the effect on a program."""

    SESSIONS_END_WITH_CONNECTIONS = (
        "A fetch session ends with its connection. A consumer that has reconnected may log "
        "`FETCH_SESSION_ID_NOT_FOUND`, and begins a new one."
    )
    ONLY_LEADERS_SERVE = (
        "Only leaders serve fetches, so `client.rack` has no effect. When a leadership moves, a "
        "KafkaJS consumer rejoins its group, and continues at its committed offset."
    )
    OFFSETS_HAVE_NO_EPOCH = (
        "A listed offset has no leader epoch. Clients need one only to notice that records were "
        "lost in an election, which does not happen here."
    )
    RECREATED_TOPICS_HIDE_EPOCHS = (
        "For 15 minutes after a topic was recreated, its partitions show no leader epoch."
    )
    LARGEST_TIME_IS_EXACT = (
        "The search for the largest timestamp also covers tiered storage. Kafka looks only at its "
        "disk."
    )
    KEYLESS_RECORDS_ARE_KEPT = (
        "A compacted topic accepts a record without a key, and never compacts it. With Kafka, the "
        "producer gets an error."
    )
    FUTURE_TIMES_ARE_ACCEPTED = (
        "By default, a record may have a time in the future. With Kafka, the producer gets an "
        "error if that is more than an hour ahead."
    )
    SIZE_LIMIT_IS_PER_RECORD = (
        "Without `max.message.bytes`, the size limit applies to each record before compression, "
        "and in Kafka to each batch after it. So a producer gets `MESSAGE_TOO_LARGE` for a record "
        "above 1 MiB even if it compresses well, and may send larger batches."
    )
    LARGEST_RECORD = (
        "A higher `max.message.bytes` is accepted, but a record above 3 MiB or a batch above 4 MiB "
        "still gets `MESSAGE_TOO_LARGE`."
    )
    UNTRUE_SETTINGS = "A value that would promise something untrue gets `INVALID_CONFIG`"
    SETTINGS_OF_KAFKA_3 = "Settings and segment sizes that only Kafka 3 takes are accepted too."
    SETTINGS_OF_RELEASE_0_3 = "So are some values that Kafka refuses"
    SHORT_SESSIONS = "A consumer may have a `session.timeout.ms` from 1 s, and in Kafka from 6 s."
    HEARTBEATS_ARE_FREQUENT = (
        "In the new group protocol, members send a heartbeat each second, and in Kafka every 5 s."
    )
    FORGOTTEN_MEMBERS_REJOIN = (
        "A member whose group was deleted or has become classic gets `UNKNOWN_MEMBER_ID`, and joins"
        " again. Kafka's `GROUP_ID_NOT_FOUND` can stop it."
    )
    STATIC_MEMBERS_REJOIN = (
        "A fenced static member can join again. Kafka stops it with `UNRELEASED_INSTANCE_ID`."
    )
    RETRIES_NEED_NO_PARTITIONS = (
        "A member that has missed a response keeps its partitions even if its retry omits them, as "
        "librdkafka's does. Kafka fences it."
    )
    STICKY_MEMBERS_UPGRADE = (
        "librdkafka's `cooperative-sticky` members can change to the new protocol one at a time. "
        "Kafka refuses that."
    )
    CLASSIC_MEMBERS_COMMIT_THEIR_OWN = (
        "Beside members of the new protocol, a classic one cannot commit in another member's "
        "partition, whose offset it could rewind."
    )
    ENDS_TAKE_NO_OFFSET = "A commit or an abort takes no offset"
    ABORTED_BYTES_DO_NOT_COUNT = "`retention.bytes` does not count open and aborted records"
    GROUPS_ARE_NOT_DESCRIBED = "A description does not show the groups of a transaction."
    COMMIT_REPEATS_ACROSS_VERSIONS = (
        "A commit of version 2 can be retried with version 1, as Flink does after a crash. Kafka "
        "answers `PRODUCER_FENCED`."
    )
    LATE_COMMIT_IS_FENCED = (
        "A commit of version 2 after a timeout gets `PRODUCER_FENCED`, from which Kafka Streams "
        "recovers. Kafka 4.4.0 answers `INVALID_TXN_STATE`."
    )
    ACLS_HAVE_NO_HOST = "An ACL with a host other than `*` is refused."
    DELETION_CLOSES = "Deleting a password closes its connections. Kafka keeps them open."
    READ_DELETES_OFFSETS = (
        "`Read` on a group is enough to delete its offsets, unless `Delete` is denied. Kafka needs "
        "`Delete`."
    )
    DENIAL_IS_FOR_ALL_HOSTS = "If it denies one user, it is stored for all hosts nevertheless."
    CUT_OFF_NODE_IS_SILENT = (
        "A node that is cut off from the majority closes the connection when a client asks for "
        "metadata, so the client asks another one. Kafka answers with what it knew last."
    )

    def here(self, value):
        """The last argument of an observation, in which quorumlog shows ``value``."""
        return Known(self, value)
