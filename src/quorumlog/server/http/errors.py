"""The responses for errors.

The gateway turns each error into a status and a JSON body, with the reason, the message, the
details, and whether the request can be repeated.
"""

import json
from collections.abc import Mapping
from http import HTTPStatus
from typing import Final

import quorumlog.errors as errors
from quorumlog._shared.net.http_server.messages import Refusal, Response
from quorumlog.client.reports.documents import error_document
from quorumlog.protocol.wire_errors import clip, metadata_of, on_wire

STATUSES: Final[Mapping[type[errors.QuorumlogError], HTTPStatus]] = {
    errors.InvalidArgument: HTTPStatus.BAD_REQUEST,
    errors.Unauthenticated: HTTPStatus.UNAUTHORIZED,
    errors.PermissionDenied: HTTPStatus.FORBIDDEN,
    errors.NotFound: HTTPStatus.NOT_FOUND,
    **dict.fromkeys(
        (
            errors.TopicExists,
            errors.TopicRecreated,
            errors.UnsafeChange,
            errors.ConditionFailed,
            errors.ComparisonFailed,
            errors.WrongExpectedOffset,
            errors.StaleFencingToken,
            errors.RecordIdReused,
        ),
        HTTPStatus.CONFLICT,
    ),
    errors.OffsetOutOfRange: HTTPStatus.GONE,
    errors.RevisionCompacted: HTTPStatus.GONE,
    errors.RecordTooLarge: HTTPStatus.REQUEST_ENTITY_TOO_LARGE,
    errors.QuotaExceeded: HTTPStatus.TOO_MANY_REQUESTS,
    errors.QuorumlogError: HTTPStatus.INTERNAL_SERVER_ERROR,
    errors.CodecUnavailable: HTTPStatus.NOT_IMPLEMENTED,
    errors.ProtocolError: HTTPStatus.BAD_GATEWAY,
    errors.Unavailable: HTTPStatus.SERVICE_UNAVAILABLE,
    errors.OutcomeUnknown: HTTPStatus.GATEWAY_TIMEOUT,
    errors.DiskFull: HTTPStatus.INSUFFICIENT_STORAGE,
    errors.TableFull: HTTPStatus.INSUFFICIENT_STORAGE,
}
"""The most specific class of an error counts."""

_REFUSED_AS: Final[Mapping[HTTPStatus, type[errors.QuorumlogError]]] = {
    HTTPStatus.FORBIDDEN: errors.PermissionDenied,
    HTTPStatus.SERVICE_UNAVAILABLE: errors.Overloaded,
}
"""The error whose reason a refusal of the HTTP server gets. All others are InvalidArgument."""


def error_response(failure: errors.QuorumlogError | Refusal) -> Response:
    if isinstance(failure, Refusal):
        status = failure.status
        headers = failure.headers
        error = _REFUSED_AS.get(status, errors.InvalidArgument)(str(failure))
    else:
        error = on_wire(failure)
        headers = ()
        status = next(STATUSES[kind] for kind in type(error).__mro__ if kind in STATUSES)
    if error.retryable:
        headers += (("Retry-After", "1"),)
    if status is HTTPStatus.UNAUTHORIZED:
        headers += (("WWW-Authenticate", "Bearer"),)
    reason = status.name if status is HTTPStatus.PRECONDITION_FAILED else error.reason
    document = error_document(reason, clip(str(error)), metadata_of(error))
    body = json.dumps(document | {"retryable": error.retryable}) + "\n"
    return Response(status, body.encode(), "application/json", headers)
