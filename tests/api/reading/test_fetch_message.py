import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorumlog.api.reading.fetch_message import FetchMessage
from quorumlog.log.format.batch import MAX_GAP, Draft, Kind, iterate_batches, join_batches
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.server.partition.values import Fetch

offsets = st.one_of(st.integers(0, 300), st.integers(0, (1 << 64) - 1))


@pytest.mark.long
@given(st.binary(max_size=300), offsets, offsets, offsets, st.integers(0, 20_000), st.booleans())
def test_the_encoding_equals_that_of_protobuf(
    data: bytes,
    next_offset: int,
    start: int,
    high_watermark: int,
    partitions: int,
    is_filtered: bool,
) -> None:
    message = FetchMessage(
        memoryview(data), next_offset, start, high_watermark, partitions, is_filtered
    )
    expected = pb.FetchResponse(
        batches=data,
        next_offset=next_offset,
        log_start_offset=start,
        high_watermark=high_watermark,
        topic_partitions=partitions,
        has_tail=True,
        has_allowance=True,
        is_filtered=is_filtered,
    )
    assert message.SerializeToString() == expected.SerializeToString(deterministic=True)


def test_a_response_without_holes_is_not_copied() -> None:
    data = join_batches([Draft.of(b"body", 5).stamp(1, 1, offset, 0) for offset in (0, 5)])
    assert FetchMessage.of(Fetch(data, 10, 0, 10), 3).batches is data


def test_gaps_cover_the_holes_before_between_and_after_batches() -> None:
    data = join_batches([Draft.of(b"body", 5).stamp(1, 1, offset, 0) for offset in (5, 10, 20)])
    end = 25 + MAX_GAP + 1
    message = FetchMessage.of(Fetch(memoryview(data), end, 0, end), 3)
    headers = [batch.header for batch in iterate_batches(message.batches)]
    assert [(each.kind, each.base_offset, each.next_offset) for each in headers] == [
        (Kind.GAP, 3, 5),
        (Kind.RECORDS, 5, 10),
        (Kind.RECORDS, 10, 15),
        (Kind.GAP, 15, 20),
        (Kind.RECORDS, 20, 25),
        (Kind.GAP, 25, end - 1),
        (Kind.GAP, end - 1, end),
    ]
