"""Every error is sent over the wire and decoded as the same type."""

import pickle
from typing import cast

import grpc
import pytest
from google.rpc.error_details_pb2 import ErrorInfo, LocalizedMessage, RetryInfo
from google.rpc.status_pb2 import Status
from grpc_status import rpc_status

import quorumlog
from quorumlog import errors
from quorumlog._shared.net.rpc_status import code_of, error_from_rpc, status_of
from quorumlog.api.convert import error_message
from quorumlog.errors import QuorumlogError
from quorumlog.protocol.wire_errors import error_from
from support.handler_calls import Aborted
from support.sample_errors import sample, tree

CLIENT_ERRORS = (
    errors.Closed,
    errors.UndecodableValue,
    errors.UndecodableEvent,
    errors.ConditionFailed,
    errors.ComparisonFailed,
    errors.WrongExpectedVersion,
    errors.ProjectionLocked,
    errors.ProjectionReplaced,
    errors.ProjectionFailed,
    errors.ForeignReadModel,
)
"""Errors that nodes do not send as a status."""

SAMPLES = [sample(kind) for kind in tree(QuorumlogError) if not issubclass(kind, CLIENT_ERRORS)]
WITH_OWN_REASON = [each for each in SAMPLES if type(each) is not QuorumlogError]


async def send(error: QuorumlogError) -> QuorumlogError:
    return error_from_rpc(Aborted(*status_of(error)))


@pytest.mark.parametrize("error", SAMPLES, ids=lambda error: type(error).__name__)
async def test_an_error_keeps_its_type_on_the_wire(error: QuorumlogError) -> None:
    back = await send(error)
    assert type(back) is type(error)
    assert str(back).startswith(str(error))
    assert back.details() == error.details()
    assert back.retryable == error.retryable


@pytest.mark.parametrize("error", WITH_OWN_REASON, ids=lambda error: type(error).__name__)
def test_an_error_in_a_stream_response_keeps_its_type(error: QuorumlogError) -> None:
    message = error_message(error)
    back = error_from(message.reason, message.message, message.metadata, message.retryable)
    assert (type(back), str(back), back.details()) == (type(error), str(error), error.details())
    assert message.retryable == error.retryable


@pytest.mark.parametrize("kind", [*tree(QuorumlogError)], ids=lambda kind: kind.__name__)
def test_an_error_can_be_pickled(kind: type[QuorumlogError]) -> None:
    error = sample(kind)
    error.add_note("while it was tried")
    for protocol in range(pickle.HIGHEST_PROTOCOL + 1):
        back = pickle.loads(pickle.dumps(error, protocol))
        assert type(back) is kind
        assert (str(back), back.args, vars(back)) == (str(error), error.args, vars(error))
        assert back.details() == error.details()


def test_every_error_is_exported_by_the_package() -> None:
    for kind in tree(QuorumlogError):
        assert getattr(quorumlog, kind.__name__) is kind
        assert kind.__name__ in quorumlog.__all__


def test_every_error_has_a_unique_reason() -> None:
    # Release 0.2 has reported a restore as TOPIC_RECREATED, and its clients know no other reason.
    assert quorumlog.ClusterRestored.reason == quorumlog.TopicRecreated.reason
    reasons = [
        kind.reason for kind in tree(QuorumlogError) if kind is not quorumlog.ClusterRestored
    ]
    assert len(set(reasons)) == len(reasons)


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (errors.InvalidBatch("x"), grpc.StatusCode.INVALID_ARGUMENT),
        (errors.UnknownTopic("t"), grpc.StatusCode.NOT_FOUND),
        (errors.TopicExists("t"), grpc.StatusCode.ALREADY_EXISTS),
        (errors.OffsetOutOfRange(3, 0, 1), grpc.StatusCode.OUT_OF_RANGE),
        (errors.NotLeader(), grpc.StatusCode.UNAVAILABLE),
        (errors.Overloaded("x"), grpc.StatusCode.RESOURCE_EXHAUSTED),
        (errors.OutcomeUnknown("x"), grpc.StatusCode.UNKNOWN),
        (errors.OutOfOrderSequence(0, 1), grpc.StatusCode.ABORTED),
        (errors.ProducerFenced("x"), grpc.StatusCode.FAILED_PRECONDITION),
        (errors.StaleFencingToken(1, 2), grpc.StatusCode.FAILED_PRECONDITION),
        (errors.WrongExpectedOffset(1, 2), grpc.StatusCode.FAILED_PRECONDITION),
        (errors.Corrupt("f", 0, "a", "b"), grpc.StatusCode.DATA_LOSS),
        (errors.InvariantViolation("x"), grpc.StatusCode.INTERNAL),
    ],
    ids=lambda value: type(value).__name__,
)
def test_status_codes_are_right_for_clients_without_details(
    error: QuorumlogError, code: grpc.StatusCode
) -> None:
    assert code_of(error) is code


def details_of(error: Aborted) -> Status:
    return rpc_status.from_call(cast(grpc.Call, error))


def test_the_details_are_those_of_google_rpc() -> None:
    code, message, metadata = status_of(errors.NotLeader("no", "h:1"), localized="nein")
    status = details_of(Aborted(code, message, metadata))
    info, retry, localized = ErrorInfo(), RetryInfo(), LocalizedMessage()
    for detail, packed in zip((info, retry, localized), status.details, strict=True):
        assert packed.Unpack(detail)
    assert (info.domain, info.reason, dict(info.metadata)) == (
        "quorumlog",
        "NOT_LEADER",
        {"leader": "h:1"},
    )
    assert retry.retry_delay.ToMilliseconds() == 100
    assert (localized.locale, localized.message) == ("en-US", "nein")
    _, _, metadata = status_of(errors.InvalidArgument("x"))
    status = details_of(Aborted(grpc.StatusCode.INVALID_ARGUMENT, "x", metadata))
    assert len(status.details) == 1


async def test_clients_of_a_closing_node_get_unavailable() -> None:
    back = await send(errors.Closed("the log is closed"))
    assert type(back) is errors.Unavailable
    assert error_message(errors.Closed("x")).retryable


def test_long_arguments_are_shortened_in_a_status() -> None:
    _, message, metadata = status_of(errors.UnknownTopic("x" * 1_000_000))
    assert len(message) <= 1000
    assert sum(len(value) for _, value in metadata) < 4096


@pytest.mark.parametrize(
    ("code", "kind"),
    [
        (grpc.StatusCode.UNAVAILABLE, errors.Unavailable),
        (grpc.StatusCode.DEADLINE_EXCEEDED, errors.OutcomeUnknown),
        (grpc.StatusCode.CANCELLED, errors.OutcomeUnknown),
        (grpc.StatusCode.UNKNOWN, errors.OutcomeUnknown),
        (grpc.StatusCode.UNIMPLEMENTED, errors.ProtocolError),
        (grpc.StatusCode.RESOURCE_EXHAUSTED, errors.InvalidArgument),
    ],
)
@pytest.mark.parametrize(
    "metadata", [(), (("grpc-status-details-bin", b"\xff garbage"),)], ids=["none", "garbage"]
)
def test_a_status_without_details_becomes_an_error_by_its_code(
    code: grpc.StatusCode, kind: type[QuorumlogError], metadata: tuple[tuple[str, bytes], ...]
) -> None:
    error = error_from_rpc(Aborted(code, "broken pipe", metadata))
    assert type(error) is kind
    assert "broken pipe" in str(error)


def test_an_unknown_reason_keeps_its_retryability() -> None:
    assert type(error_from("NEW_THING", "wait", {}, True)) is errors.Unavailable
    unknown = error_from("NEW_THING", "no", {})
    assert type(unknown) is QuorumlogError
    assert "NEW_THING" in str(unknown)


@pytest.mark.parametrize("metadata", [{}, {"offset": "x", "start": "0", "end": "1"}])
def test_incomplete_error_metadata_gives_the_base_class(metadata: dict[str, str]) -> None:
    error = error_from("OFFSET_OUT_OF_RANGE", "out", metadata)
    assert (type(error), str(error)) == (QuorumlogError, "out")
    assert type(error_from("PARTITION_OUT_OF_RANGE", "out", metadata)) is errors.NotFound
