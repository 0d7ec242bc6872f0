"""Fuzz targets for messages between replicas besides Raft, the state of partitions, and replicated
state machines."""

from dataclasses import replace
from random import Random
from typing import Final

from fastcrc.crc32 import iscsi as crc32c

from fuzz.target import Target, expect
from fuzz.tiering_targets import CATALOG
from quorumlog.errors import Corrupt, ProtocolError
from quorumlog.log.format import transaction_end
from quorumlog.log.format.transaction_end import TransactionEnd
from quorumlog.replicated.command import TrimCommand, UserCommand, decode_command
from quorumlog.replicated.messages import Outcome, Verdict
from quorumlog.replicated.state import GroupState, StoredResults, decode_state, encode_state
from quorumlog.replication.catch_up import messages as catch_up
from quorumlog.replication.catch_up.clean_points import CleanMessage, CleanType
from quorumlog.replication.catch_up.messages import (
    ChunkAnswer,
    EndAnswer,
    EndQuestion,
    StateChunk,
    StateId,
)
from quorumlog.replication.catch_up.resync import (
    MARKER_NAME,
    ResyncMarker,
    read_marker,
    write_marker,
)
from quorumlog.replication.quiescence import heartbeat as heartbeats
from quorumlog.replication.quiescence import notices
from quorumlog.replication.quiescence.heartbeat import Heartbeat, QuiescedGroup, UnquiescedGroup
from quorumlog.replication.state_machine import WHOLE_LOG, LogStart
from quorumlog.server.partition.client_state import ClientState
from quorumlog.server.partition.client_state_commands import (
    ForgetCheckpoint,
    RaiseFence,
    SetCheckpoint,
    SetCheckpointWithRecords,
    decode_client_state_command,
)
from quorumlog.server.partition.compaction_state import CompactionState
from quorumlog.server.partition.producer_snapshot import AppliedBatch, with_batch
from quorumlog.server.partition.snapshot import PartitionState
from quorumlog.server.partition.start_command import StartCommand
from quorumlog.server.partition.transaction_state import TransactionState
from quorumlog.types import Index, Offset, RaftGroupId, Term
from sim.disk import SimDisk

_MARKER_PATH: Final = f"group/{MARKER_NAME}"
_MARKER_CRC_AT: Final = 4
_MARKER_CHECKED_AT: Final = 8
_MARKER_HEAD_BYTES: Final = 24


# -- between replicas ----------------------------------------------------------------------------


def _heartbeats() -> list[bytes]:
    quiesced = (
        QuiescedGroup(RaftGroupId(1), Term(2), Index(3)),
        QuiescedGroup(RaftGroupId(4), Term(5), Index(6)),
    )
    unquiesced = (UnquiescedGroup(RaftGroupId(7)), UnquiescedGroup(RaftGroupId(8), 9))
    return [
        heartbeats.encode(Heartbeat(1, 2)),
        heartbeats.encode(Heartbeat(1, 2, 3, 4, quiesced, unquiesced, True)),
        heartbeats.encode(Heartbeat(1, 2, 3, 4, (), unquiesced)),
        heartbeats.encode(Heartbeat(1, 2, 3, 4, (), unquiesced, notices_sent=5)),
    ]


def _commit_notices() -> list[bytes]:
    notice = (RaftGroupId(3), Term(4), Index(5))
    return [notices.encode(notices.Notices(1, 2, [notice] * count)) for count in (1, 3)]


def _check_commit_notices(data: bytes) -> None:
    again = notices.encode(notices.decode(data))
    expect(again == data, "decoded notices encode to the same bytes")


def _check_heartbeat(data: bytes) -> None:
    expect(
        heartbeats.encode(heartbeats.decode(data)) == data,
        "a decoded heartbeat encodes to the same bytes",
    )


def _catch_up_messages() -> list[bytes]:
    term, state = Term(3), StateId(Index(4), 100, 5)
    return [
        catch_up.encode(StateChunk(term, state, 10, b"x" * 90)),
        catch_up.encode(ChunkAnswer(term, state, 100)),
        catch_up.encode(EndQuestion(term, 9)),
        catch_up.encode(EndAnswer(term, 9, Index(4))),
    ]


def _clean_messages() -> list[bytes]:
    return [CleanMessage(kind, 9, 4).encode() for kind in CleanType]


def _check_clean_message(data: bytes) -> None:
    expect(
        CleanMessage.decode(data).encode() == data, "a decoded message encodes to the same bytes"
    )


def _check_catch_up(data: bytes) -> None:
    again = catch_up.encode(catch_up.decode(data))
    expect(again == data, "a decoded message encodes to the same bytes")


# -- partitions ----------------------------------------------------------------------------------


_CLIENT_STATE: Final = ClientState(7, {"billing": Offset(9), "ü": Offset(0)})
_COMPACTION: Final = CompactionState(Offset(9), Offset(0), Index(4), Offset(8), 1000, Offset(7))
_STAGED: Final = SetCheckpointWithRecords("input", Offset(3))


def _transaction_ends() -> list[bytes]:
    ends = (TransactionEnd(3, 1, outcome, 9) for outcome in transaction_end.Outcome)
    aborted = TransactionEnd(3, 1, transaction_end.Outcome.ABORT, 9, 5)
    return [each.encode() for each in (*ends, aborted)]


def _check_transaction_end(data: bytes) -> None:
    expect(TransactionEnd.decode(data).encode() == data, "a decoded end encodes to the same bytes")


def _transaction_states() -> list[bytes]:
    state = TransactionState()
    for producer_id in (3, 4, 5):
        state.add_batch(producer_id, 0, AppliedBatch(0, 1, 2 + producer_id, 1000))
    state.add_end(TransactionEnd.decode(_transaction_ends()[-1]), 8, 1001)
    return [state.encode(), TransactionState().encode()]


def _check_transaction_state(data: bytes) -> None:
    state = TransactionState.decode(data)
    expect(state.encode() == data, "a decoded state encodes to the same bytes")


def _partition_states() -> list[bytes]:
    return [
        PartitionState(WHOLE_LOG, 0, b"").encode(),
        PartitionState(LogStart(Offset(9), Index(4)), 7, b"producers").encode(),
        PartitionState(LogStart(Offset(9), Index(4)), 7, b"producers", _CLIENT_STATE).encode(),
        PartitionState(WHOLE_LOG, 0, b"producers", _CLIENT_STATE, _COMPACTION, _STAGED).encode(),
        PartitionState(WHOLE_LOG, 0, b"producers", catalog=CATALOG).encode(),
        PartitionState(WHOLE_LOG, 0, b"producers", transactions=b"transactions").encode(),
        b"QLN\x01" + bytes(24) + b"producers",
        b"QLT\x01",
    ]


def _check_partition_state(data: bytes) -> None:
    state = PartitionState.decode(data)
    expect(
        PartitionState.decode(state.encode()) == state, "an encoded state decodes to the same state"
    )


def _start_commands() -> list[bytes]:
    command = StartCommand(Offset(9), Index(4), 7)
    with_client_state = replace(command, client_state=_CLIENT_STATE)
    with_compaction = replace(with_client_state, compaction=_COMPACTION)
    with_catalog = replace(with_client_state, catalog=CATALOG)
    producers = {3: with_batch(b"", 3, 0, (0, 2, 5, 1000))}
    commands = [command, with_client_state, with_compaction, with_catalog]
    commands += [replace(each, producers=producers) for each in (command, with_catalog)]
    commands.append(replace(command, transactions=_transaction_states()[0]))
    earlier = [b"QLS\x01" + bytes(24), b"QLS\x02" + bytes(24) + _CLIENT_STATE.encode()]
    return [*earlier, *(each.encode() for each in commands)]


def _client_state_commands() -> list[bytes]:
    commands = (
        RaiseFence(7),
        SetCheckpoint("billing", Offset(9)),
        SetCheckpoint("ü", Offset(0), rewind=True),
        ForgetCheckpoint("billing"),
        _STAGED,
    )
    return [command.encode() for command in commands]


def _check_client_state_command(data: bytes) -> None:
    expect(
        decode_client_state_command(data).encode() == data,
        "a decoded command encodes to the same bytes",
    )


def _check_start_command(data: bytes) -> None:
    command = StartCommand.decode(data)
    expect(
        StartCommand.decode(command.encode()) == command,
        "an encoded command decodes to the same command",
    )


# -- resync --------------------------------------------------------------------------------------


def _markers() -> list[bytes]:
    images = []
    end = Term(3), Index(4)
    for marker in (
        ResyncMarker(1, 2, "corruption in segment 3: ü"),
        ResyncMarker(0, 0, "", 9),
        ResyncMarker(1, 2, "a missing segment", 0, end),
        ResyncMarker(1, 2, "ü" * 600, 0, end),
    ):
        disk = SimDisk(Random(0))
        disk.make_directory("group")
        write_marker(disk, "group", marker)
        images.append(disk.content(_MARKER_PATH))
    return images


def _check_marker(data: bytes) -> None:
    disk = SimDisk(Random(0))
    disk.make_directory("group")
    disk.open(_MARKER_PATH, create=True).write_at(0, [data])
    marker = read_marker(disk, "group")
    if marker is None:
        raise Corrupt(_MARKER_PATH, 0, "a marker", "none")
    write_marker(disk, "group", marker)
    again = read_marker(disk, "group")
    # The reason may differ: if it is not valid UTF-8, it gets longer, and is truncated.
    expect(
        again is not None and replace(again, reason=marker.reason) == marker,
        "an encoded marker decodes to the same marker",
    )


def _repair_marker(data: bytes) -> bytes:
    if len(data) < _MARKER_CHECKED_AT + _MARKER_HEAD_BYTES:
        return data
    checked = data[_MARKER_CHECKED_AT:]
    return b"QLR\x01" + crc32c(checked).to_bytes(_MARKER_CRC_AT, "little") + checked


# -- replicated state machines -------------------------------------------------------------------


def _group_states() -> list[bytes]:
    results = StoredResults()
    results.add(b"one", Outcome(Verdict.DONE, Index(3), b"result"))
    results.add(b"two", Outcome(Verdict.REFUSED, Index(4), b"no"))
    return [
        encode_state(GroupState(Index(5), Index(2), results, b"machine")),
        encode_state(GroupState(Index(0), Index(0), StoredResults(), b"")),
    ]


def _check_group_state(data: bytes) -> None:
    expect(encode_state(decode_state(data)) == data, "a decoded state encodes to the same bytes")


def _user_commands() -> list[bytes]:
    return [
        UserCommand(b"request", Index(4), b"command").encode(),
        UserCommand(b"r", Index(0), b"").encode(),
        TrimCommand(Index(9)).encode(),
    ]


def _check_user_command(data: bytes) -> None:
    expect(decode_command(data).encode() == data, "a decoded command encodes to the same bytes")


def _outcomes() -> list[bytes]:
    return [Outcome(verdict, Index(4), b"payload").encode() for verdict in Verdict]


def _check_outcome(data: bytes) -> None:
    expect(Outcome.decode(data).encode() == data, "a decoded outcome encodes to the same bytes")


GROUP_TARGETS: Final = (
    Target("heartbeats", _check_heartbeat, (ProtocolError,), _heartbeats),
    Target("commit-notices", _check_commit_notices, (ProtocolError,), _commit_notices),
    Target("catch-up", _check_catch_up, (ProtocolError,), _catch_up_messages),
    Target("clean-points", _check_clean_message, (ProtocolError,), _clean_messages),
    Target("partition-state", _check_partition_state, (ProtocolError,), _partition_states),
    Target("transaction-end", _check_transaction_end, (ProtocolError,), _transaction_ends),
    Target("transaction-state", _check_transaction_state, (ProtocolError,), _transaction_states),
    Target("start-command", _check_start_command, (ProtocolError,), _start_commands),
    Target(
        "client-state-command",
        _check_client_state_command,
        (ProtocolError,),
        _client_state_commands,
    ),
    Target("resync-marker", _check_marker, (Corrupt,), _markers, _repair_marker),
    Target("machine-state", _check_group_state, (ProtocolError,), _group_states),
    Target("machine-command", _check_user_command, (ProtocolError,), _user_commands),
    Target("machine-outcome", _check_outcome, (ProtocolError,), _outcomes),
)
