"""Prints the names of what a release can store in the logs of partitions and tables.

This program runs with every release from 0.2 on.
"""

import re
import struct
from collections.abc import Iterator
from contextlib import suppress
from importlib import import_module

from quorumlog.errors import ProtocolError
from quorumlog.log.key_index import truncation


def _module(present, former):
    """Releases up to 0.8 find a module under its former path."""
    try:
        return import_module(f"quorumlog.{present}")
    except ModuleNotFoundError:
        return import_module(f"quorumlog.{former}")


client_state, client_state_commands, snapshot, start_command = (
    _module(f"server.partition.{name}", f"broker.partition.{name}")
    for name in ("client_state", "client_state_commands", "snapshot", "start_command")
)
rows = _module("_shared.tables.rows", "tables.rows")
stored_pb2 = _module("_shared.tables._pb.stored_pb2", "tables._pb.stored_pb2")
keys = _module("protocol.group_keys", "groups.keys")
Kind = _module("log.format.batch", "log.batch").Kind


def names() -> Iterator[str]:
    yield from (f"batch {kind.name}" for kind in Kind)
    for name in vars(import_module(Kind.__module__)):
        if name.startswith("CODEC_"):
            yield f"codec {name.removeprefix('CODEC_')}"
    yield from (f"flag {bit}" for bit in range(8) if _has_flag(1 << bit))
    commands = [client_state_commands, start_command, truncation]
    with suppress(ImportError):  # since release 0.4
        commands.append(import_module("quorumlog.log.format.transaction_end"))
    for module in commands:
        for value in vars(module).values():
            if isinstance(value, bytes) and value.startswith(b"QL"):
                yield f"command {value[:3].decode()} {value[3]}"
    for value in vars(snapshot).values():
        if isinstance(value, bytes) and value.startswith(b"QLN"):
            yield f"state QLN {value[3]}"
    with suppress(ImportError):  # release 0.2 has no object storage
        catalog = _module("server.partition.bucket.catalog", "broker.tiering.catalog")
        for value in vars(catalog).values():
            if isinstance(value, bytes) and value.startswith(b"QLG"):
                yield f"catalog QLG {value[3]}"
    for what in range(256):
        for name in (b"", b"name"):
            with suppress(ProtocolError):
                body = struct.pack("<4sBQ", b"QLC\x01", what, 0) + name
                client_state_commands.decode_client_state_command(body)
                yield f"command QLC 1 of kind {what}"
    for name in vars(client_state):
        if re.fullmatch(r"[a-z_]+_checkpoint", name):
            yield name.replace("_", " ")
    for name, value in vars(rows).items():
        if isinstance(value, bytes) and value.startswith(rows.OWN):
            yield f"row {name}"
    for name, value in vars(keys).items():
        if name.isupper() and isinstance(value, str):
            yield f"key {value}"
    with suppress(ImportError):  # since release 0.4
        for name, value in vars(import_module("quorumlog.protocol.transaction_keys")).items():
            if name.isupper() and isinstance(value, str) and value.endswith("/"):
                yield f"key {value} of transactions"
    for message in stored_pb2.DESCRIPTOR.message_types_by_name.values():
        yield from _fields_of(message)


def _has_flag(flag: int) -> bool:
    batch = import_module(Kind.__module__)
    header = batch.BatchHeader(0, 100, 1, 1, 1, 0, 0, flags=flag)
    try:
        batch.decode_header(header.encode())
    except ProtocolError:
        return False
    return True


def _fields_of(message) -> Iterator[str]:
    for field in message.fields:
        yield f"field {message.name}.{field.name}"
        if field.message_type is not None:
            yield from _fields_of(field.message_type)


if __name__ == "__main__":
    print(*sorted(set(names())), sep="\n")
