"""The records of a table, and the commands that clients send to it."""

from typing import Final

from google.protobuf.message import DecodeError

from fuzz.target import Target, expect
from quorumlog._shared.tables import commands
from quorumlog._shared.tables.changes import Changes
from quorumlog._shared.tables.rows import decode_rows
from quorumlog._shared.tables.state import TableState
from quorumlog.errors import (
    InvalidArgument,
    InvalidBatch,
    LeaseEnded,
    ProtocolError,
    StaleFencingToken,
)
from quorumlog.log.format.batch import Draft
from quorumlog.log.format.messages import parse_body
from quorumlog.protocol import table_limits as limits
from quorumlog.protocol._pb import table_pb2 as pb
from support.table_logs import contents, grant, put, replayed, transaction

_COMMANDS: Final = commands.Commands("t", 0)
_SEEDS: Final = (
    grant("l", value="v"),
    grant("l", max_holders=0),
    transaction(pb.Change(key="ü", value=b"1", lease=1), fencing_token=7, held=[1]),
    put("b", b"2", ttl_ms=5),
    transaction(
        pb.Change(key="c"),
        fencing_token=3,
        comparisons=[pb.Comparison(key="b", value=b"2")],
        parts=[pb.Part(topic="u", records=[pb.Record(key=b"k", headers={"h": b"v"})])],
    ),
    pb.Command(announce=pb.Announce(lease=1, value="w"), request_id=b"id"),
    pb.Command(renew=2),
    pb.Command(revoke=1),
)


def _after(count: int) -> Changes:
    changes = Changes(TableState(), 1000)
    for command in _SEEDS[:count]:
        _COMMANDS.execute(changes, command)
    return changes


def _check_records(body: bytes) -> None:
    batch = Draft.of(body, len(parse_body(body).records)).stamp(1, 1, 0, 0)
    state = replayed(decode_rows(batch, 0))
    state.end = batch.header.next_offset
    for key in state.keys.page(b"", b"", 100):
        key.decode()
    due = state.next_deadline()
    if commands.expire_next(Changes(state, 1 << 62)):
        expect(state.next_deadline() != due, "an expired row is removed")


def _check_command(data: bytes) -> None:
    try:
        command = pb.Command.FromString(data)
    except DecodeError as error:
        raise InvalidArgument("gRPC refuses the request") from error
    limits.check_command(command)
    changes = _after(4)
    state, before = changes.state, contents(changes.state)
    try:
        _COMMANDS.execute(changes, command)
    except Exception:
        expect(contents(state) == before, "a command that is refused changes nothing")
        raise
    rows = decode_rows(changes.take_draft().stamp(1, 1, 0, 0), 0)
    expect(contents(replayed(rows)) == contents(state), "the records give the same state")


TABLE_TARGETS: Final = (
    Target(
        "table-records",
        _check_records,
        (ProtocolError, InvalidBatch),
        lambda: [bytes(_after(count).take_draft().body) for count in (1, 3, len(_SEEDS))],
    ),
    Target(
        "table-command",
        _check_command,
        (InvalidArgument, LeaseEnded, StaleFencingToken),
        lambda: [each.SerializeToString() for each in _SEEDS],
    ),
)
