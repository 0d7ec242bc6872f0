"""Fuzz targets for the settings and the identity of a node, and for requests of clients."""

from contextlib import suppress
from dataclasses import asdict
from random import Random
from typing import Final

from google.protobuf.message import DecodeError

from fuzz.target import Target, expect, file_with
from quorumlog._shared.net.addresses import parse_address
from quorumlog.api.convert import draft_of, settings_of, start_of
from quorumlog.errors import (
    ConfigError,
    Corrupt,
    InvalidArgument,
    InvalidBatch,
    ProtocolError,
    RecordTooLarge,
    UnusableDirectory,
    WrongCluster,
)
from quorumlog.local.node.last_run import LastRun
from quorumlog.log.format.batch import Draft
from quorumlog.log.format.records import encode_body
from quorumlog.protocol._pb import quorumlog_pb2
from quorumlog.server.broker.limits import Limits
from quorumlog.server.cleaning.lone_clock import ClockState, Gap
from quorumlog.server.metadata._pb import metadata_pb2
from quorumlog.server.node.config import NodeConfig, load_config
from quorumlog.server.node.identity import Identity, IdentityFile, Proposal, Seat
from quorumlog.server.node.joining.claims import CLAIM_NAME, Claim, check_not_claimed, save_claim
from quorumlog.server.node.memory_total import control_groups
from quorumlog.types import NodeId, RecordData
from sim.disk import SimDisk

_IDENTITY_PATH: Final = "data/node.json"
_CLAIM_PATH: Final = f"data/{CLAIM_NAME}"
_LIMITS: Final = Limits(max_record_bytes=1000, max_batch_bytes=4000)


# -- nodes ---------------------------------------------------------------------------------------


def _identities() -> list[bytes]:
    seats = (Seat(NodeId("a"), "a", "127.0.0.1:7400"), Seat(NodeId("b"), "ü", "[::1]:7400"))
    images = []
    for identity in (
        Identity(NodeId("a")),
        Identity(NodeId("a"), "cluster", seats),
        Identity(NodeId("a"), "cluster", seats, level=(0, 3), first_level=(0, 3)),
        Identity(NodeId("b"), accepted=Proposal("cluster", NodeId("a"), seats)),
    ):
        disk = SimDisk(Random(0))
        disk.make_directory("data")
        IdentityFile(disk, "data").save(identity)
        images.append(disk.content(_IDENTITY_PATH))
    return images


def _check_identity(data: bytes) -> None:
    disk = SimDisk(Random(0))
    disk.make_directory("data")
    disk.open(_IDENTITY_PATH, create=True).write_at(0, [data])
    file = IdentityFile(disk, "data")
    identity = file.load_or_create()
    hash(identity)
    texts = [identity.node_id, identity.cluster_id]
    for seat in identity.voters + (identity.accepted.seats if identity.accepted else ()):
        texts += asdict(seat).values()
    expect(all(isinstance(text, str) for text in texts), "names and addresses are strings")
    file.save(identity)
    expect(file.load_or_create() == identity, "a saved identity is loaded unchanged")


def _claims() -> list[bytes]:
    disk = SimDisk(Random(0))
    disk.make_directory("data")
    save_claim(disk, "data", NodeId("a"), Claim("cluster", "b:7400", "b:7401", "old", True))
    return [disk.content(_CLAIM_PATH)]


def _check_claim(data: bytes) -> None:
    """The file stops its own node, or is ignored."""
    disk = SimDisk(Random(0))
    disk.make_directory("data")
    disk.open(_CLAIM_PATH, create=True).write_at(0, [data])
    with suppress(WrongCluster):
        check_not_claimed(disk, "data", NodeId("a"), "a:7400")


def _configs() -> list[bytes]:
    return [
        b'name = "n1"\nlisten = "127.0.0.1:7400"\njoin = ["a:1", "b:2"]\nbootstrap_expect = 3\n',
        b'data_dir = "d"\nbootstrap_expect = "3"\n',
        b"",
    ]


def _check_config(data: bytes) -> None:
    config = load_config({}, {}, file_with(data))
    expect(NodeConfig(**asdict(config)) == config, "loaded settings are valid")


def _check_address(data: bytes) -> None:
    text = data.decode("utf-8", "surrogateescape")
    host, port = parse_address("listen", text)
    expect(bool(host) and 0 <= port <= 65535, "an address has a host and a port")


# -- clients -------------------------------------------------------------------------------------


def _produce_requests() -> list[bytes]:
    requests = []
    for values in ([b"value"], [b"one", b"", b"three"]):
        body = encode_body([RecordData(value, b"key") for value in values])
        draft = Draft.of(body, len(values))
        requests.append(
            quorumlog_pb2.ProduceRequest(
                topic="orders",
                partition=1,
                request_id=7,
                batch=quorumlog_pb2.Batch(
                    body=body,
                    body_crc=draft.body_crc,
                    record_count=len(values),
                    producer_id=5,
                    sequence=9,
                ),
            ).SerializeToString()
        )
    return requests


def _request_of(data: bytes) -> quorumlog_pb2.ProduceRequest:
    """Decode a request as gRPC does before it calls the service."""
    try:
        return quorumlog_pb2.ProduceRequest.FromString(data)
    except DecodeError as error:
        raise ProtocolError("not a request") from error


def _check_produce(data: bytes) -> None:
    draft = draft_of(_request_of(data).batch, _LIMITS)
    batch = draft.stamp(1, 1, 0, 1)
    expect(batch.header.record_count >= 1, "an appended batch has records")
    expect(len(batch.body) <= _LIMITS.max_batch_bytes, "the size is within the limit")


def _repair_produce(data: bytes) -> bytes:
    try:
        request = _request_of(data)
    except ProtocolError:
        return data
    request.batch.body_crc = Draft.of(request.batch.body, 1).body_crc
    return request.SerializeToString()


def _starts() -> list[bytes]:
    configs = (
        quorumlog_pb2.TopicConfig(retention_ms=5, cleanup="delete", fsync="always"),
        quorumlog_pb2.TopicConfig(),
    )
    starts = (quorumlog_pb2.Start(offset=4), quorumlog_pb2.Start(timestamp_ms=5))
    return [b"t" + each.SerializeToString() for each in configs] + [
        b"s" + each.SerializeToString() for each in starts
    ]


def _check_start_or_topic(data: bytes) -> None:
    try:
        if data[:1] == b"s":
            start_of(quorumlog_pb2.Start.FromString(data[1:]))
            return
        settings = settings_of(quorumlog_pb2.TopicConfig.FromString(data[1:]))
        command = metadata_pb2.TopicConfig(**settings)
    except DecodeError as error:
        raise ProtocolError("not a message") from error
    expect(
        type(command).FromString(command.SerializeToString()) == command,
        "an encoded configuration decodes to the same configuration",
    )


def _last_runs() -> list[bytes]:
    clocks = ClockState(5, 1), ClockState(2**41, 10, (Gap(1, 2), Gap(7, 2**40)))
    return [LastRun(clock, 3).encode().strip() for clock in clocks]


def _check_last_run(data: bytes) -> None:
    run = LastRun.decode(data)
    if run is None:
        raise ProtocolError("the node ignores this file")
    expect(LastRun.decode(run.encode()) == run, "an encoded run decodes to the same run")


def _check_cgroups(data: bytes) -> None:
    groups, _, mounts = data.decode(errors="surrogateescape").partition("\n\n")
    for directory, _ in control_groups(groups, mounts):
        expect(".." not in directory.parts or ".." in mounts or "\\" in mounts, "below its mount")


def _cgroups() -> list[bytes]:
    return [
        b"0::/a/b\n\n30 20 0:26 / /cg rw shared:4 - cgroup2 cgroup2 rw\n",
        b"4:memory:/a/b\n\n31 20 0:27 /a /c\\040g rw - cgroup cgroup rw,memory\n",
    ]


NODE_TARGETS: Final = (
    Target("cgroups", _check_cgroups, (), _cgroups),
    Target("last-run", _check_last_run, (ProtocolError,), _last_runs),
    Target("identity", _check_identity, (Corrupt, UnusableDirectory), _identities),
    Target("claim", _check_claim, (), _claims),
    Target("config-file", _check_config, (ConfigError,), _configs),
    Target("address", _check_address, (ConfigError,), lambda: [b"127.0.0.1:7400", b"[::1]:1"]),
    Target(
        "produce-request",
        _check_produce,
        (ProtocolError, InvalidBatch, InvalidArgument, RecordTooLarge),
        _produce_requests,
        _repair_produce,
    ),
    Target("start-or-topic", _check_start_or_topic, (ProtocolError, InvalidArgument), _starts),
)
