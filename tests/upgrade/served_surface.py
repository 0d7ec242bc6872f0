"""Lists what a running node serves, and what the commands print with ``--json``.

``surface.py`` has what the source declares, and calls this. It runs with every release from 0.2 on,
so it leaves out what a release does not have.
"""

import http.client
import io
import json
import shlex
import socket
import struct
import sys
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import closing, redirect_stderr, redirect_stdout
from dataclasses import fields
from importlib import import_module
from pathlib import Path
from typing import Any

import grpc

import quorumlog
from quorumlog import NodeConfig
from quorumlog.cli.main import run
from quorumlog.testing import Cluster

channels = import_module("quorumlog.channels")  # the path that all releases have

_TIMEOUT_S = 30
_USAGE_ERROR = 2

_OTHER_CALLS = (
    "grpc.health.v1.Health/Check",
    "grpc.health.v1.Health/List",
    "grpc.health.v1.Health/Watch",
    "grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo",
    "quorumlog.peer.v1.Replication/Stream",
)
"""The project has no file of protocol buffers for these."""

_OTHER_PATHS = ("/livez", "/readyz", "/startupz", "/metrics", "/console/", "/v1/openapi.json")
"""The description in OpenAPI does not have these."""

_COMMANDS_TO_THE_NODE = """
topic create spare
topic alter spare --partitions 2
produce spare {directory}/lines.txt --partition 0
topic describe orders
topic list
consume orders --from earliest --count 1
checkpoint set orders copy --to 1
checkpoint list orders
checkpoint delete orders copy --yes
transaction list
kv put config limit 1
kv cas config limit 2 --if-value 1
kv get config limit
kv list config
kv history config limit
kv watch config --from 1 --count 1
kv delete config limit
group list
group describe billing
group reset billing --topic orders --to earliest
group drop-topic billing --topic orders --yes
group delete billing --yes
queue describe workers
dead-letters list workers --topic orders
dead-letters redrive workers --topic orders
token create shop --principal shop
token list
token revoke shop
permissions allow shop read topic:orders
permissions deny shop write topic:orders
permissions list
permissions remove shop read topic:orders
permissions subjects
permissions disable
whoami
can-i read topic:orders
quota set principal:shop --partitions 5
quota list
quota delete principal:shop
cluster status
cluster members
cluster settings --keep-deleted-s 60
cluster balance
cluster clients
cluster check-objects
cluster scrub
cluster accept-loss spare 0
cluster can-stop node-1
cluster add node-1
cluster move spare 0 --to node-1
cluster cancel-moves
cluster recover-partitions
cluster transfer spare 0 --to node-1
cluster drain node-1 --undo
cluster raise-level
cluster backup {directory}/backups
topic restore spare {directory}/backups --as restored
topic trim spare --partition 0 --before 0
topic create latest --cleanup compact
topic scavenge latest
topic delete spare --yes
topic undelete spare
topic delete restored --yes --force
topic purge restored --yes
"""
_COMMANDS_ON_FILES = """
cluster backups {directory}/backups --verify
cluster restore {directory}/backups {directory}/cluster
backup {directory}/log {directory}/log-backup
restore {directory}/log-backup {directory}/log-restored
log dump {directory}/log
log verify {directory}/log
log repair {directory}/log --yes
import {directory}/log --topic imported --data-dir {directory}/imported
certs {directory}/certificates --node localhost
"""
"""Each line may use what the lines before it have made. Add lines at will, and change none."""


def served_surface(declared_calls: Iterable[str]) -> dict[str, dict[str, Any]]:
    """Start a node and ask it. ``declared_calls`` are names such as ``log.v1.Log/Produce``."""
    has_kafka = "kafka" in {each.name for each in fields(NodeConfig)}
    ports = {"http": "auto", "kafka": "auto"} if has_kafka else {"http": "auto"}
    with tempfile.TemporaryDirectory() as directory, Cluster(1, **ports) as cluster:
        (address,) = cluster.servers
        _prepare(cluster, Path(directory))
        printed = dict(_printed(_COMMANDS_TO_THE_NODE, directory, "--server", address))
        printed |= _printed(_COMMANDS_ON_FILES, directory)
        return {
            "json": printed,
            "served calls": dict(_served_calls(address, [*declared_calls, *_OTHER_CALLS])),
            "served paths": dict(_served_paths(cluster.nodes[0].http_address)),
            "kafka": dict(_kafka_requests(cluster.kafka_servers)) if has_kafka else {},
        }


def _prepare(cluster: Cluster, directory: Path) -> None:
    """Make what no command can make: a group, a queue with a dead letter, and an embedded log."""
    (directory / "lines.txt").write_text("one\ntwo\n")
    with quorumlog.open(directory / "log") as log:
        log.append(b"tea", key=b"k", headers={"trace": b"1"})
    with cluster.client() as client:
        client.create_topic("orders")
        with client.producer("orders") as producer:
            producer.send(b"tea", key=b"k", headers={"trace": b"1"})
        with client.group_consumer(["orders"], "billing", auto_commit_s=None) as consumer:
            next(consumer)
            consumer.commit()
        with client.queue("orders", group="workers") as queue:
            queue.get().reject("not a job")
        with client.consumer("orders.workers.dead-letters", start="earliest") as dead_letters:
            next(dead_letters)


def _printed(commands: str, directory: str, *options: str) -> Iterator[tuple[str, str]]:
    """The path and the type of each value in the output of ``commands``."""
    for line in commands.strip().splitlines():
        arguments = shlex.split(line.format(directory=directory))
        output, errors = io.TextIOWrapper(io.BytesIO()), io.TextIOWrapper(io.BytesIO())
        with redirect_stdout(output), redirect_stderr(errors):
            code = run([*arguments, *options, "--json"])
        output.seek(0)
        errors.seek(0)
        if code == _USAGE_ERROR:
            print(f"this release lacks `{line}`: {errors.read().strip()}", file=sys.stderr)
            continue
        documents = output.readlines()
        assert documents, f"`{line}` has printed nothing: {errors.read()}"
        for document in documents:
            yield from _values(f"{line}: ", json.loads(document))


def _values(path: str, value: Any) -> Iterator[tuple[str, str]]:
    if isinstance(value, dict):
        yield path, "object"
        for name, member in value.items():
            yield from _values(f"{path}.{name}", member)
    elif isinstance(value, list):
        yield path, "array"
        for element in value:
            yield from _values(f"{path}[]", element)
    else:
        kinds = {str: "string", bool: "boolean", int: "number", float: "number"}
        yield path, kinds.get(type(value), "null")


def _served_calls(address: str, calls: Iterable[str]) -> Iterator[tuple[str, bool]]:
    """Each call gets a message that cannot be decoded, so it has no effect."""
    with channels.open_blocking_channel(address) as channel:
        for name in calls:
            call = channel.stream_stream(f"/{name}")(iter([b"\xff"]), timeout=_TIMEOUT_S)
            if call.code() is not grpc.StatusCode.UNIMPLEMENTED:
                yield name, True


def _served_paths(address: str) -> Iterator[tuple[str, str]]:
    """Each path with its media type."""
    for path in _OTHER_PATHS:
        with closing(http.client.HTTPConnection(address, timeout=_TIMEOUT_S)) as connection:
            connection.request("GET", path)
            response = connection.getresponse()
            response.read()
        if response.status != http.HTTPStatus.NOT_FOUND:
            yield f"GET {path}", response.headers.get_content_type()


def _kafka_requests(address: str) -> Iterator[tuple[str, list[int]]]:
    """The key of each request that the node offers to all clients, with its lowest and its highest
    version. Release 0.3 offered ConsumerGroupHeartbeat only to librdkafka."""
    api_versions, version, correlation_id, no_client_id = 18, 0, 1, -1
    request = struct.pack(">hhih", api_versions, version, correlation_id, no_client_id)
    host, _, port = address.rpartition(":")
    with socket.create_connection((host, int(port)), _TIMEOUT_S) as connection:
        connection.sendall(len(request).to_bytes(4) + request)
        with connection.makefile("rb") as stream:
            response = stream.read(int.from_bytes(stream.read(4)))
    head = struct.Struct(">ihi")  # the correlation id, an error code, and the number of requests
    for key, lowest, highest in struct.iter_unpack(">hhh", response[head.size :]):
        yield f"request {key}", [lowest, highest]
