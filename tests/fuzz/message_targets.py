"""Fuzz targets for the messages of Raft and gossip, and for the metadata of the cluster."""

from typing import Final

from fuzz.repair import repair_request
from fuzz.target import Target, expect
from quorumlog.api.peers.frames import join_frame, split_frame
from quorumlog.discovery.wire.codec import encode_message, encode_push_pull
from quorumlog.discovery.wire.messages import (
    Ack,
    Alive,
    Dead,
    IndirectPing,
    MemberRecord,
    Ping,
    PushPull,
    Status,
    Suspect,
    User,
)
from quorumlog.discovery.wire.packet import decode_packet, encode_packet
from quorumlog.discovery.wire.stream import StreamDecoder
from quorumlog.discovery.wire.tags import decode_tags, encode_tags
from quorumlog.errors import InvalidArgument, ProtocolError
from quorumlog.log.format.batch import Draft
from quorumlog.protocol.topic_config import TopicConfig
from quorumlog.replication.core.members import Members
from quorumlog.replication.core.messages import (
    AppendRequest,
    AppendResponse,
    TimeoutNow,
    VoteRequest,
    VoteResponse,
)
from quorumlog.replication.wire import decode, encode
from quorumlog.server.metadata import snapshot as metadata_snapshot
from quorumlog.server.metadata._pb import metadata_pb2
from quorumlog.server.metadata.commands import check_command, parse_command
from quorumlog.server.metadata.model import Liveness, NodeInfo, PartitionInfo, Topic
from quorumlog.server.metadata.snapshot import Contents
from quorumlog.server.partition.producer_snapshot import (
    REMEMBERED_BATCHES,
    AppliedBatch,
    batches_of,
    join_entries,
    next_sequence_and_epoch,
    split_entries,
    with_batch,
)
from quorumlog.types import Index, NodeId, RaftGroupId, Term

_STREAM_STEP_BYTES: Final = 7


# -- Raft ----------------------------------------------------------------------------------------


def _messages() -> list[bytes]:
    batches = tuple(
        Draft.of(b"body" * number, number).stamp(4 + number, 3, 10 * number, 100 + number)
        for number in (1,)
    )
    term, index = Term(3), Index(4)
    return [
        encode(AppendRequest(term, index, Term(2), index, batches, 7)),
        encode(AppendRequest(term, index, Term(2), index, ())),
        encode(AppendResponse(term, False, index, index, index, term)),
        encode(VoteRequest(term, index, term, True, False)),
        encode(VoteResponse(term, True, False)),
        encode(TimeoutNow(term)),
    ]


def _check_message(data: bytes) -> None:
    expect(encode(decode(data)) == data, "a decoded message encodes to the same bytes")


def _members() -> list[bytes]:
    a, b, c = NodeId("a" * 32), NodeId("b"), NodeId("ü")
    return [
        each.encode()
        for each in (Members((a, b), (c,)), Members((a,)), Members((a,), (b,), (b, c)))
    ]


def _check_members(data: bytes) -> None:
    expect(Members.decode(data).encode() == data, "decoded members encode to the same bytes")


def _check_frame(data: bytes) -> None:
    encoded = join_frame(split_frame(data))
    expect(encoded == data, "the messages of a frame encode to the same frame")


def _frames() -> list[bytes]:
    return [join_frame((RaftGroupId(group), body) for group, body in enumerate(_messages()))]


# -- metadata ------------------------------------------------------------------------------------


def _commands() -> list[bytes]:
    create = metadata_pb2.Command()
    create.create_topic.name = "orders"
    create.create_topic.partitions = 3
    create.create_topic.config.fsync = "always"
    register = metadata_pb2.Command()
    register.register_node.node.id = "a" * 32
    register.register_node.node.address = "127.0.0.1:7400"
    delete = metadata_pb2.Command()
    delete.delete_topic.name = "orders"
    assign = metadata_pb2.Command()
    assign.assign_replicas.group = 1
    assign.assign_replicas.wanted.extend("ab")
    liveness = metadata_pb2.Command()
    liveness.note_presence.node = "a" * 32
    liveness.note_presence.presence = "left"
    liveness.note_presence.absent_since_ms = 1_700_000_000_000
    return [each.SerializeToString() for each in (create, register, delete, assign, liveness)]


def _check_command(data: bytes) -> None:
    command = parse_command(data)
    check_command(command)
    expect(
        parse_command(command.SerializeToString()) == command,
        "an encoded command decodes to the same command",
    )


def _snapshots() -> list[bytes]:
    node = NodeInfo(
        *(NodeId("a"), "a", "127.0.0.1:7400", "0.1.0"), liveness=Liveness.LEFT, absent_since_ms=5
    )
    a, b, c = NodeId("a"), NodeId("b"), NodeId("c")
    partition = PartitionInfo(0, RaftGroupId(1), (a,), (b,), (c,), 7, 3)
    topic = Topic("orders", 1, TopicConfig("always"), (partition,))
    # Long values, because a mutation of a key is refused.
    ids = tuple(NodeId(letter * 32) for letter in "defgh")
    return [
        metadata_snapshot.encode(Contents(9, 2, 5, (node,), (b,), (a, c), 4, (topic,))),
        metadata_snapshot.encode(Contents(9, 2, 5, (), ids, ids, 4, (), level=(0, 3))),
        metadata_snapshot.encode(Contents(0, 1, 1, (), (), (), 0, ())),
    ]


def _check_snapshot(data: bytes) -> None:
    contents = metadata_snapshot.decode(data)
    again = metadata_snapshot.decode(metadata_snapshot.encode(contents))
    expect(again == contents, "an encoded snapshot decodes to the same snapshot")


def _producers() -> list[bytes]:
    new = with_batch(b"", 7, 0, AppliedBatch(0, 1, 7, 999))
    full = b""
    for number in range(REMEMBERED_BATCHES):
        full = with_batch(full, 1, 3, AppliedBatch(5 * number, 5, 90 + number, 1_000))
    return [join_entries([]), join_entries([new]), join_entries([full, new])]


def _check_producers(data: bytes) -> None:
    entries = split_entries(data)
    expect(join_entries(entries.values()) == data, "a decoded table encodes to the same bytes")
    for entry in entries.values():
        next_sequence_and_epoch(entry)
        expect(
            0 < len(batches_of(entry)) <= REMEMBERED_BATCHES,
            "a producer has a limited number of batches, and at least one",
        )


# -- gossip --------------------------------------------------------------------------------------


def _gossip_messages() -> list[bytes]:
    here = ("127.0.0.1", 7946)
    alive = Alive("n", 3, here, encode_tags({"id": "n", "port": "7400"}))
    messages = (
        Ping(7, "n"),
        IndirectPing(8, "n", here, True, "m", here),
        Ack(7),
        Suspect("n", 2, "m"),
        Dead("n", 2, "m"),
        alive,
        User(b"event"),
    )
    return [encode_message(message) for message in messages]


def _push_pulls() -> list[bytes]:
    alive = Alive("n", 3, ("127.0.0.1", 7946), b"")
    return [
        encode_push_pull(PushPull((MemberRecord(alive, Status.ALIVE),) * 2, True, b"state")),
        *_gossip_messages()[:1],
    ]


def _check_packet(data: bytes) -> None:
    decode_packet(data)


def _check_stream(data: bytes) -> None:
    whole = StreamDecoder().feed(data)
    pieces = StreamDecoder()
    for at in range(0, len(data), _STREAM_STEP_BYTES):
        found = pieces.feed(data[at : at + _STREAM_STEP_BYTES])
        if found is not None:
            expect(found == whole, "a message decodes in the same way if it arrives in pieces")
            return
    expect(whole is None, "a message decodes in the same way if it arrives in pieces")


def _check_tags(data: bytes) -> None:
    tags = decode_tags(data)
    expect(decode_tags(encode_tags(tags)) == tags, "encoded tags decode to the same tags")


MESSAGE_TARGETS: Final = (
    Target("raft-messages", _check_message, (ProtocolError,), _messages, repair_request),
    Target("members", _check_members, (ProtocolError,), _members),
    Target("frames", _check_frame, (ProtocolError,), _frames),
    Target("metadata-command", _check_command, (InvalidArgument,), _commands),
    Target("metadata-snapshot", _check_snapshot, (ProtocolError,), _snapshots),
    Target("producer-table", _check_producers, (ProtocolError,), _producers),
    Target(
        "gossip-packets",
        _check_packet,
        (ProtocolError,),
        lambda: [*_gossip_messages(), encode_packet(_gossip_messages()[1:])],
    ),
    Target("gossip-stream", _check_stream, (ProtocolError,), _push_pulls),
    Target(
        "gossip-tags",
        _check_tags,
        (ProtocolError, InvalidArgument),
        lambda: [encode_tags({"id": "n", "role": "x" * 40})],
    ),
)
