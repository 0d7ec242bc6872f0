"""The codecs of Kafka's messages agree with kio, and refuse malformed requests."""

import struct
import tracemalloc
from dataclasses import replace
from random import Random

import pytest
from kio.index import load_request_schema, load_response_schema
from kio.schema.errors import ErrorCode
from kio.serial import entity_reader

from quorumlog.errors import ProtocolError
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.server.kafka.wire.frames import Header, read_header, read_request, response_frame
from quorumlog.server.kafka.wire.messages.api_versions import (
    ApiVersionsRequest,
    ApiVersionsResponse,
)
from quorumlog.server.kafka.wire.messages.fetch import (
    FetchableTopicResponse,
    FetchPartition,
    FetchRequest,
    FetchResponse,
    LeaderIdAndEpoch,
    PartitionData,
)
from quorumlog.server.kafka.wire.messages.join_group import JoinGroupResponse
from quorumlog.server.kafka.wire.messages.metadata import MetadataRequest
from quorumlog.server.kafka.wire.messages.offset_fetch import OffsetFetchRequest
from quorumlog.server.kafka.wire.primitives import Reader, Writer
from support.kafka_messages import (
    KINDS,
    VERSIONS,
    encoded,
    row_of,
    seeded_fetch_partition,
    seeded_request,
    seeded_response,
)

SEEDS = 10

every_version = pytest.mark.parametrize(
    ("kind", "version"), VERSIONS, ids=[f"{kind.NAME}-{version}" for kind, version in VERSIONS]
)


def _written(response, version):
    writer = Writer()
    response.write(writer, version)
    return writer.getvalue()


def _fetched(**partition):
    topic = FetchableTopicResponse(topic="t", partitions=[PartitionData(**partition)])
    return FetchResponse(responses=[topic])


@every_version
def test_a_request_of_kio_is_read(kind, version):
    assert load_request_schema(kind.KEY, version).__flexible__ == (version >= kind.FIRST_FLEXIBLE)
    for seed in range(SEEDS):
        frame, request = seeded_request(kind, version, Random(seed))
        header, reader = read_header(frame)
        assert header == Header(kind.KEY, version, 7, "app")
        assert read_request(kind, header, reader) == request
        assert reader.remaining == 0


@every_version
def test_a_response_has_the_bytes_that_kio_writes(kind, version):
    for seed in range(SEEDS):
        theirs, ours = seeded_response(kind, version, Random(seed))
        body = encoded(theirs.__header_schema__(correlation_id=-7)) + encoded(theirs)
        assert (
            b"".join(response_frame(kind, version, -7, ours)) == struct.pack(">i", len(body)) + body
        )


@pytest.mark.long
@every_version
def test_a_response_with_the_fields_of_the_highest_version_is_valid_in_each(kind, version):
    read = entity_reader(load_response_schema(kind.KEY, version))
    for seed in range(SEEDS):
        data = _written(seeded_response(kind, kind.MAX_VERSION, Random(seed))[1], version)
        _, size = read(data, 0)
        assert size == len(data)


@pytest.mark.long
@every_version
def test_a_truncated_request_is_refused(kind, version):
    frame, _ = seeded_request(kind, version, Random(version))
    for size in range(min(len(frame), 300)):
        with pytest.raises(ProtocolError):
            read_request(kind, *read_header(frame[:size]))


@pytest.mark.parametrize("kind", KINDS.values())
def test_a_version_outside_the_range_is_refused(kind):
    for version in (kind.MIN_VERSION - 1, kind.MAX_VERSION + 1):
        with pytest.raises(ProtocolError, match=f"version {version} of {kind.NAME}"):
            read_request(kind, Header(kind.KEY, version, 1, ""), Reader(bytes(100)))


@pytest.mark.parametrize(
    ("method", "flexible", "data", "message"),
    [
        ("string", False, b"\xff\xff", "null where it needs a string"),
        ("string", True, b"\x00", "null where it needs a string"),
        ("string", False, b"\xff\xfe", "a length of -2"),
        ("string", False, b"\x00\x02\xc3\x28", "not UTF-8"),
        ("string", True, b"\x81\x80\x02" + bytes(32_768), "a string of 32768 bytes"),
        ("blob", False, b"\xff\xff\xff\xff", "null where it needs bytes"),
        ("blob", False, b"\x80\x00\x00\x00", "a length of -2147483648"),
        ("blob", False, b"\x7f\xff\xff\xffa", "2147483647 bytes with 1 bytes left"),
        ("blob", True, b"\xff\xff\xff\xff\x10", "more than 32 bits"),
        ("blob", True, b"\x80\x80\x80\x80\x80\x00", "more than 32 bits"),
        ("array", True, b"\x00", "null where it needs an array"),
        ("array", False, b"\xff\xff\xff\xfe", "a count of -2"),
        ("array", False, b"\x7f\xff\xff\xffa", "a count of 2147483647"),
        ("int32s", True, b"\x03" + bytes(7), "8 bytes with 7 bytes left"),
    ],
    ids=lambda value: value[:8].hex() if isinstance(value, bytes) else None,
)
def test_a_malformed_value_is_refused(method, flexible, data, message):
    with pytest.raises(ProtocolError, match=message):
        getattr(Reader(data), method)(flexible)


def test_null_is_refused_in_the_versions_that_do_not_allow_it():
    null = b"\xff\xff\xff\xff"
    assert MetadataRequest.read(Reader(null), 1).topics is None
    with pytest.raises(ProtocolError, match="null"):
        MetadataRequest.read(Reader(null), 0)


def test_all_arrays_of_a_request_share_one_limit():
    topic = b"\x00\x01t" + struct.pack(">4i", 3, 0, 1, 2)
    data = b"\x00\x01g" + struct.pack(">i", 2) + 2 * topic
    assert len(OffsetFetchRequest.read(Reader(data, max_elements=8), 1).topics) == 2
    with pytest.raises(ProtocolError, match="more than 7 elements"):
        OffsetFetchRequest.read(Reader(data, max_elements=7), 1)


def test_the_default_limit_is_100_000_elements():
    def read(count):
        return Reader(struct.pack(">i", count) + bytes(count)).array(flexible=False)

    assert len(read(100_000)) == 100_000
    with pytest.raises(ProtocolError, match="more than 100000 elements"):
        read(100_001)


def test_tagged_fields_count_as_elements():
    with pytest.raises(ProtocolError, match="more than 1 elements"):
        Reader(b"\x02\x00\x00\x01\x00", max_elements=1).skip_tags()


def test_unknown_tagged_fields_are_skipped_in_the_header_and_in_the_body():
    tags = b"\x02\x05\x03abc\x80\x01\x00"
    frame = struct.pack(">hhih", 18, 3, 1, -1) + tags + b"\x02a\x021" + tags
    header, reader = read_header(frame)
    assert header.client_id == ""
    request = read_request(ApiVersionsRequest, header, reader)
    assert request == ApiVersionsRequest(client_software_name="a", client_software_version="1")
    assert reader.remaining == 0


def test_a_known_tagged_field_is_read_within_its_size():
    start = bytes(25) + b"\x01\x01\x01" + b"\x02"
    unknown = b"\x09\x01x"
    assert FetchRequest.read(Reader(start + b"\x00\x02\x02c" + unknown), 12).cluster_id == "c"
    with pytest.raises(ProtocolError):
        FetchRequest.read(Reader(start + b"\x00\x02\x03c" + unknown), 12)


def test_a_tagged_field_is_written_only_if_it_is_set():
    plain = _written(_fetched(), 12)
    assert plain.endswith(b"\x00\x00\x00")
    tagged = _written(_fetched(current_leader=LeaderIdAndEpoch(leader_id=3)), 12)
    assert tagged == plain[:-3] + b"\x01\x01\x09" + struct.pack(">ii", 3, -1) + b"\x00\x00\x00"


def test_none_is_written_as_empty_in_the_versions_without_null():
    none, empty = JoinGroupResponse(protocol_name=None), JoinGroupResponse(protocol_name="")
    assert _written(none, 6) == _written(empty, 6)
    assert _written(none, 7) != _written(empty, 7)


@pytest.mark.parametrize("flexible", [False, True])
@pytest.mark.parametrize(
    ("text", "written"),
    [("a" * 32_767, "a" * 32_767), ("€" * 11_000, "€" * 10_922), ("a\udc80", "a?")],
    ids=["longest", "clipped", "surrogate"],
)
def test_any_string_is_written_as_a_valid_one(text, written, flexible):
    writer = Writer()
    writer.string(text, flexible)
    assert Reader(writer.getvalue()).string(flexible) == written


def test_the_answer_to_api_versions_has_no_tagged_fields_in_its_header():
    frame = b"".join(response_frame(ApiVersionsRequest, 3, 1, ApiVersionsResponse(error_code=35)))
    assert frame[4:10] == struct.pack(">ih", 1, 35)


def test_the_partitions_of_a_fetch_are_read_with_and_without_tagged_fields():
    layout = struct.Struct(">hb")
    for tags in (b"\0", b"\1\5\2ab"):
        reader = Reader(b"\3" + layout.pack(1, 2) + tags + layout.pack(3, 4) + b"\0")
        assert (list(reader.rows(layout, flexible=True)), reader.remaining) == ([(1, 2), (3, 4)], 0)
    with pytest.raises(ProtocolError, match="malformed"):
        Reader(b"\3" + layout.pack(1, 2) + b"\0\0").rows(layout, flexible=True)


@pytest.mark.parametrize("version", range(FetchRequest.MIN_VERSION, FetchRequest.MAX_VERSION + 1))
def test_the_row_of_a_fetch_partition_is_decoded(version):
    theirs, ours = seeded_fetch_partition(version, Random(version))
    assert FetchPartition.decode(row_of(theirs), version) == ours


def test_an_encoded_result_is_written_as_it_is():
    result = PartitionData(partition_index=3, records=[b"abc"])
    topic = FetchableTopicResponse(topic="t", partitions=[result, _written(result, 12)])
    assert _written(topic, 12) == _written(replace(topic, partitions=[result, result]), 12)


def test_records_are_not_copied():
    records = bytes(1_000_000)
    tracemalloc.start()
    try:
        response_frame(FetchRequest, 12, 1, _fetched(records=[records]))
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 0.1 * len(records)


def test_the_error_codes_are_those_of_kafka():
    for name, code in Code.__members__.items():
        assert ErrorCode(code).name.upper() == name
