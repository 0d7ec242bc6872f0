"""Sample instances of all error classes."""

from collections.abc import Iterator

from quorumlog import errors
from quorumlog.client.models import ConsumedRecord
from quorumlog.errors import QuorumlogError
from quorumlog.types import NO_HEADERS, Offset

SPECIAL: dict[type[QuorumlogError], QuorumlogError] = {
    errors.RecordTooLarge: errors.RecordTooLarge(2_000_000, 1_048_576),
    errors.UnknownTopic: errors.UnknownTopic("orders"),
    errors.PartitionOutOfRange: errors.PartitionOutOfRange("orders", 7, 3),
    errors.TopicExists: errors.TopicExists("orders"),
    errors.ClusterRestored: errors.ClusterRestored("orders", "5f3a9c1e-3", "0c11d2a7-3", 1),
    errors.TopicRecreated: errors.TopicRecreated("orders", "5f3a9c1e-1", "5f3a9c1e-2"),
    errors.OffsetOutOfRange: errors.OffsetOutOfRange(99, 10, 20),
    errors.IndexOutOfRange: errors.IndexOutOfRange(9, 1, 4),
    errors.ConditionFailed: errors.ConditionFailed(
        [errors.FailedCondition(b"a", 3, 5), errors.FailedCondition(b"b", "absent", None)]
    ),
    errors.WrongExpectedVersion: errors.WrongExpectedVersion([errors.FailedVersion("a", 3, 5)]),
    errors.QueryConflict: errors.QueryConflict("appended", 3, "a", "paid"),
    errors.UndecodableEvent: errors.UndecodableEvent("ordered", "not a dict"),
    errors.ProjectionLocked: errors.ProjectionLocked("orders", 2),
    errors.ProjectionReplaced: errors.ProjectionReplaced("orders", 1, 2),
    errors.ProjectionFailed: errors.ProjectionFailed("orders", 7, "ordered", "KeyError: 'id'"),
    errors.HistoryLost: errors.HistoryLost(7, 5, 2_000_000_000),
    errors.ForeignReadModel: errors.ForeignReadModel("orders", 7),
    errors.ComparisonFailed: errors.ComparisonFailed([errors.FailedComparison("a", 3, 5)]),
    errors.RevisionCompacted: errors.RevisionCompacted(3, 9),
    errors.QuotaExceeded: errors.QuotaExceeded("no more", "prefix:a.", "groups"),
    errors.TableFull: errors.TableFull("config", 1024),
    errors.LeaseEnded: errors.LeaseEnded(7),
    errors.LockLost: errors.LockLost(7),
    errors.UnknownGroup: errors.UnknownGroup("billing"),
    errors.AssignmentLost: errors.AssignmentLost("billing"),
    errors.RecordIdReused: errors.RecordIdReused(b"id", 7),
    errors.StaleFencingToken: errors.StaleFencingToken(3, 5),
    errors.WrongExpectedOffset: errors.WrongExpectedOffset(3, 5),
    errors.NotLeader: errors.NotLeader("not here", "10.0.0.1:7400"),
    errors.OutOfOrderSequence: errors.OutOfOrderSequence(5, 9),
    errors.ProducerForgotten: errors.ProducerForgotten(0, 9),
    errors.Corrupt: errors.Corrupt("0001.log", 4096, "0x01", "0x02"),
    errors.IncompleteLog: errors.IncompleteLog("0001.log", 0, "a segment", "no file"),
    errors.UndecodableValue: errors.UndecodableValue(
        ConsumedRecord(Offset(7), b"{", None, NO_HEADERS, 1, "orders", 2), "JSONDecodeError"
    ),
    errors.ForeignLog: errors.ForeignLog("groups/1", 0, "its own log", "a copy"),
}


def tree(kind: type[QuorumlogError]) -> Iterator[type[QuorumlogError]]:
    """Return ``kind`` and all its subclasses in the package."""
    yield kind
    for child in kind.__subclasses__():
        if child.__module__ == errors.__name__:
            yield from tree(child)


def sample(kind: type[QuorumlogError]) -> QuorumlogError:
    return SPECIAL[kind] if kind in SPECIAL else kind("what went wrong — genau")
