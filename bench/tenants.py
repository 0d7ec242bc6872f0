"""What a directory costs in the exclusive mode, when one program has one for each tenant."""

import multiprocessing
import os
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Final

import quorumlog
from bench.figures import Figure, Scale
from bench.partitions import process_usage
from quorumlog.eventstore import NewEvent

_DIRECTORIES: Final = 200


def measure_tenants(directory: Path, scale: Scale) -> list[Figure]:
    """The directories are open in a new process, so that its memory is theirs."""
    count = scale.count(_DIRECTORIES)
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        memory_bytes = pool.submit(_memory_bytes, directory / "tenants", count).result()
    situation = f"{count} exclusive directories in one process, each with one event"
    return [
        Figure("Memory for each directory", situation, f"{memory_bytes / count / 2**20:.2f} MiB")
    ]


def _memory_bytes(directory: Path, count: int) -> int:
    _tenant(directory / "first").close()  # imports the node
    before_bytes = process_usage(os.getpid()).memory_bytes
    clients = [_tenant(directory / str(number)) for number in range(count)]
    added_bytes = process_usage(os.getpid()).memory_bytes - before_bytes
    for client in clients:
        client.close()
    return added_bytes


def _tenant(path: Path) -> quorumlog.Client:
    client = quorumlog.connect(path, exclusive=True)
    client.event_store("events").append("account", NewEvent({"amount": 100}, "paid"))
    return client
