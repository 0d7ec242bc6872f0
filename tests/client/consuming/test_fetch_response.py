import pytest
from google.protobuf.message import DecodeError

from quorumlog.client.consuming.fetch_response import VIEWED_RESPONSE
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.types import MAX_PACKED_BYTES

LARGE = pb.FetchResponse(batches=b"x" * MAX_PACKED_BYTES).SerializeToString()
SMALL = pb.FetchResponse(batches=b"y").SerializeToString()
OTHERS = pb.FetchResponse(next_offset=7, high_watermark=9, has_allowance=True).SerializeToString()


def fields_of(response):
    return [getattr(response, field.name) for field in pb.FetchResponse.DESCRIPTOR.fields]


@pytest.mark.parametrize(
    "parts",
    [
        [],
        [LARGE],
        [LARGE, OTHERS],
        [OTHERS, LARGE],
        [SMALL, LARGE],
        [LARGE, SMALL],
        [LARGE, b"\n\0"],
    ],
    ids=["empty", "alone", "first", "last", "replacing", "replaced", "emptied"],
)
def test_a_response_has_the_fields_that_protobuf_finds(parts):
    encoded = b"".join(parts)
    expected = fields_of(pb.FetchResponse.FromString(encoded))
    assert fields_of(VIEWED_RESPONSE.FromString(encoded)) == expected


def test_large_batches_are_not_copied():
    encoded = LARGE + OTHERS
    assert VIEWED_RESPONSE.FromString(encoded).batches.obj is encoded


@pytest.mark.parametrize(
    "encoded",
    [LARGE[:-1], LARGE + OTHERS[:-1], b"\n" + b"\xff" * MAX_PACKED_BYTES],
    ids=["batches", "others", "length"],
)
def test_an_incomplete_response_raises_the_error_of_protobuf(encoded):
    with pytest.raises(DecodeError):
        VIEWED_RESPONSE.FromString(encoded)
