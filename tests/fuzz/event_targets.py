"""The data of stored events, which an older program may have written; tags; queries."""

import json
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import Final, Literal
from uuid import UUID
from zlib import crc32

from google.protobuf.message import DecodeError

from fuzz.target import Target, expect
from quorumlog._base.read_back import Misfit
from quorumlog.errors import InvalidArgument, ProtocolError, UndecodableEvent
from quorumlog.eventstore import EventTypes
from quorumlog.eventstore.aggregates.snapshots import Anchor, FrozenState, Snapshot, SnapshotCodec
from quorumlog.eventstore.durations import duration_text, parse_duration
from quorumlog.eventstore.subjects import Subjects
from quorumlog.eventstore.tags import tags_header
from quorumlog.log.format.indexed import tags_in
from quorumlog.log.key_index.queries import QueryCondition, QueryItem
from quorumlog.protocol._pb.quorumlog_pb2 import KeyedQuery


@dataclass(frozen=True)
class _Payment:
    amount: Decimal
    at: datetime
    kind: Literal["card", "cash"]
    notes: list[str]
    parts: "tuple[_Payment, ...]" = ()
    photo: bytes | None = None


def _types(codec: str) -> EventTypes:
    types = EventTypes(codec=codec)
    types.add(_Payment, "paid")
    return types


def _target(codec: str) -> Target:
    types = _types(codec)
    part = _Payment(Decimal("1.50"), datetime(2026, 1, 2), "cash", [])  # noqa: DTZ001
    whole = _Payment(Decimal(7), part.at, "card", ["ü", ""], (part, part), b"\xff\x00")
    stored = [types._encode(None, each) for each in (part, whole)]

    def check(data: bytes) -> None:
        payment = types._decode(stored[0]._replace(value=data))
        again = types._decode(types._encode(None, payment))
        expect(repr(again) == repr(payment), "an event comes back")

    return Target(f"events-{codec}", check, (UndecodableEvent,), lambda: [e.value for e in stored])


@dataclass(frozen=True)
class _Plan:
    tags: frozenset[int | str]
    waits: dict[UUID | int, timedelta]
    then: "_Plan | list[int] | str | None" = None


def _union_target() -> Target:
    types = EventTypes()
    types.add(_Plan, "planned")
    last = _Plan(frozenset([1, "a"]), {7: timedelta(-1, 2, 3)}, [1])
    stored = [
        types._encode(None, it)
        for it in (last, _Plan(frozenset(), {UUID(int=1): timedelta()}, last))
    ]

    def check(data: bytes) -> None:
        plan = types._decode(stored[0]._replace(value=data))
        expect(types._decode(types._encode(None, plan)) == plan, "an event comes back")

    return Target("events-unions", check, (UndecodableEvent,), lambda: [e.value for e in stored])


def _check_duration(data: bytes) -> None:
    try:
        duration = parse_duration(data.decode("latin-1"))
    except Misfit as error:
        raise ProtocolError(str(error)) from error
    expect(parse_duration(duration_text(duration)) == duration, "a duration comes back")


_DURATIONS: Final = [b"PT0S", b"-P999999999D", b"P1Y2W3DT4H5M6.000007S", b"PT-8H-0,123456789S"]


def _snapshot_target() -> Target:
    codec = SnapshotCodec(_Payment, None, 1, EventTypes(), Subjects(None))
    part = _Payment(Decimal("1.50"), datetime(2026, 1, 2, tzinfo=UTC), "cash", ["ü"])
    states = [part, {1: part, (2, 2**70): [part, {3}]}]
    snapshots = [Snapshot(FrozenState(each), 0, Anchor(5, 9, 1, b"id"), {}) for each in states]

    def check(data: bytes) -> None:
        snapshot = codec.decode(data)
        if snapshot is None:
            raise ProtocolError("the snapshot is dropped")
        snapshot.state.copy()

    return Target(
        "aggregate-snapshots",
        check,
        (ProtocolError,),
        lambda: [codec.encode(each) or b"" for each in snapshots],
        lambda data: crc32(data[4:]).to_bytes(4) + data[4:],
    )


_TAGS: Final = (["a"], ["course:1", "é", "x,y"], ['","', "\\", "\n"])


def _check_tags(data: bytes) -> None:
    tags = tags_in(data)
    try:
        parsed = json.loads(data.decode())
    except (ValueError, RecursionError) as error:
        raise ProtocolError("the header is no JSON") from error
    is_valid = isinstance(parsed, list) and all(isinstance(each, str) for each in parsed)
    expected = [each.encode(errors="surrogatepass") for each in parsed] if is_valid else []
    expect(tags == expected, "the tags are those of the JSON array")


def _encoded_query(condition: QueryCondition) -> bytes:
    message = KeyedQuery()
    condition.add_to(message)
    return message.SerializeToString()


def _check_query(data: bytes) -> None:
    try:
        condition = QueryCondition.of(KeyedQuery.FromString(data))
    except DecodeError as error:
        raise ProtocolError("the message is no query") from error
    again = QueryCondition.of(KeyedQuery.FromString(_encoded_query(condition)))
    expect(again == condition, "a query comes back")


def _queries() -> list[bytes]:
    items = [QueryItem(frozenset([b"a", b"b"]), frozenset([b"x"])), QueryItem(key=b"")]
    conditions = QueryCondition(items), QueryCondition([QueryItem()], 2**62, {b"s": 7, b"t": 0})
    return [*map(_encoded_query, conditions)]


EVENT_TARGETS: Final = (
    _target("json"),
    _target("msgpack"),
    _union_target(),
    Target("durations", _check_duration, (ProtocolError,), lambda: _DURATIONS),
    _snapshot_target(),
    Target("tags", _check_tags, (ProtocolError,), lambda: [*map(tags_header, _TAGS)]),
    Target("queries", _check_query, (ProtocolError, InvalidArgument), _queries),
)
