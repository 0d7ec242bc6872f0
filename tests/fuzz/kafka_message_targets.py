"""The fuzz target for the requests of Kafka's clients."""

from functools import cache
from random import Random
from typing import Final

from fuzz.target import Target, expect
from quorumlog.errors import ProtocolError
from quorumlog.server.kafka.wire.frames import read_header, read_request
from support.kafka_messages import KINDS, VERSIONS, seeded_request


def _check_request(data: bytes) -> None:
    header, reader = read_header(data)
    if header.key not in KINDS:
        raise ProtocolError(f"no request has the key {header.key}")
    request = read_request(KINDS[header.key], header, reader)
    expect(reader.remaining >= 0, "the reader stays within the frame")
    expect(
        read_request(KINDS[header.key], *read_header(data[: reader.position])) == request,
        "the bytes behind a request do not change it",
    )


@cache
def _requests() -> list[bytes]:
    rng = Random(0)
    return [seeded_request(kind, version, rng)[0] for kind, version in VERSIONS]


KAFKA_MESSAGE_TARGETS: Final = (
    Target("kafka-request", _check_request, (ProtocolError,), _requests),
)
