"""Kafka's error code for each of our errors.

A response carries a number, and clients decide by it whether they retry, look for another leader or
give up. So each code is chosen for what clients do after it. These are the codes for topics and
partitions; ``groups/names.py`` has those for consumer groups.
"""

from typing import Final

from quorumlog import errors
from quorumlog.errors import QuorumlogError
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.server.partition.transactions import EarlierTransactionOpen, WrongTransactionState


class Refusal(QuorumlogError):
    """An error that exists only in Kafka's protocol."""

    def __init__(self, code: Code, message: str) -> None:
        super().__init__(message)
        self.code = code
        # Other errors have one reason for the class. Metrics need that of each refusal.
        self.reason = code.name  # type: ignore[misc]


_CODES: Final[dict[type, Code]] = {
    errors.UnknownTopic: Code.UNKNOWN_TOPIC_OR_PARTITION,
    errors.PartitionOutOfRange: Code.UNKNOWN_TOPIC_OR_PARTITION,
    errors.TopicRecreated: Code.UNKNOWN_TOPIC_OR_PARTITION,
    errors.TopicExists: Code.TOPIC_ALREADY_EXISTS,
    errors.PermissionDenied: Code.TOPIC_AUTHORIZATION_FAILED,
    errors.UnsafeChange: Code.POLICY_VIOLATION,
    errors.QuotaExceeded: Code.POLICY_VIOLATION,
    errors.OffsetOutOfRange: Code.OFFSET_OUT_OF_RANGE,
    # Clients take these two for proof that nothing was appended.
    errors.Unavailable: Code.NOT_LEADER_OR_FOLLOWER,
    errors.Overloaded: Code.NOT_ENOUGH_REPLICAS,
    errors.OutcomeUnknown: Code.REQUEST_TIMED_OUT,
    errors.TimedOut: Code.REQUEST_TIMED_OUT,
    errors.Closed: Code.REQUEST_TIMED_OUT,
    # Also for DuplicateSequence, which clients would take for a success. A producer may have begun
    # at a later sequence number, so a batch before that was never stored.
    errors.SequenceError: Code.OUT_OF_ORDER_SEQUENCE_NUMBER,
    errors.ProducerFenced: Code.INVALID_PRODUCER_EPOCH,
    WrongTransactionState: Code.INVALID_TXN_STATE,
    EarlierTransactionOpen: Code.NOT_ENOUGH_REPLICAS,
    errors.RecordTooLarge: Code.MESSAGE_TOO_LARGE,
    errors.InvalidBatch: Code.CORRUPT_MESSAGE,
    errors.CodecUnavailable: Code.UNSUPPORTED_COMPRESSION_TYPE,
    errors.InvalidArgument: Code.INVALID_REQUEST,
    errors.StorageError: Code.KAFKA_STORAGE_ERROR,
}


def lost_login_in(error: QuorumlogError) -> QuorumlogError | None:
    """Return the refusal of the caller's credentials, if ``error`` is one or was caused by one."""
    cause: BaseException | None = error
    while isinstance(cause, Refusal):
        cause = cause.__cause__
    return cause if isinstance(cause, QuorumlogError) and cause._is_lost_login else None


def code_of(error: QuorumlogError) -> Code:
    """The code of an error that concerns a topic or a partition."""
    if lost_login_in(error):
        # Clients give up after an authorization error. After this one they connect again.
        return Code.NOT_LEADER_OR_FOLLOWER
    if isinstance(error, Refusal):
        return error.code
    # The nearest base class with a code decides.
    known = (_CODES[kind] for kind in type(error).__mro__ if kind in _CODES)
    return next(known, Code.UNKNOWN_SERVER_ERROR)
