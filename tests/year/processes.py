"""The world of the scenario with real processes, a real S3 server and librdkafka."""

import asyncio
import json
import os
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any, Final
from unittest.mock import patch

import confluent_kafka
import pytest

from examples.local_cluster import free_address
from quorumlog._base.ports import Bucket
from quorumlog._base.runtime.system import SystemClock, SystemDisk
from quorumlog._shared.net.buckets.locations import open_bucket
from quorumlog.client.client import AsyncClient
from sim.history import Violation
from support.command_line import COMMAND, environment_for
from support.forked_command import popen, run_forked
from support.s3_server import running_s3
from support.small_disks import filled, mounted
from year.world import EXITED, MOST_WORKERS, Ended

_PATIENCE_S: Final = 180.0
_DISK_MIB: Final = 64
_POLL_S: Final = 0.05
_UNAVAILABLE: Final = 503


class ProcessHost:
    """Implements :class:`year.world.Host`."""

    def __init__(self, name: str, directory: Path) -> None:
        self.name = name
        self.listen, self.gossip, self.kafka = (free_address(MOST_WORKERS) for _ in range(3))
        self.mount = directory / name
        self.disk = SystemDisk()
        self.data_dir = str(self.mount / "data")
        self.config_file = directory / f"{name}.toml"
        self._output = directory / f"{name}.log"
        self._read_bytes = 0
        self._process: Any = None

    @property
    def is_running(self) -> bool:
        return self._process is not None and self._process.poll() is None

    def start(self) -> None:
        with self._output.open("ab") as output:
            self._process = popen(
                [*COMMAND, "serve", "--config", str(self.config_file)],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                env=environment_for([]),
                start_new_session=True,
            )

    async def stop(self) -> None:
        self._process.send_signal(signal.SIGTERM)
        async with asyncio.timeout(_PATIENCE_S):
            while self._process.poll() is None:
                await asyncio.sleep(_POLL_S)
        self._process = None

    async def kill(self) -> None:
        self.end()

    async def lose(self) -> None:
        self.end()
        shutil.rmtree(self.data_dir, ignore_errors=True)

    def full_disk(self) -> AbstractContextManager[None]:
        return filled(self.mount)

    def end(self) -> None:
        """Kill the node with its workers, which are in its process group."""
        if self.is_running:
            os.killpg(self._process.pid, signal.SIGKILL)
            self._process.wait()
        self._process = None

    def new_log_events(self) -> Iterator[dict[str, Any]]:
        with suppress(FileNotFoundError), self._output.open("rb") as output:
            output.seek(self._read_bytes)
            for line in iter(output.readline, b""):
                if not line.endswith(b"\n"):
                    return
                self._read_bytes += len(line)
                if line.startswith(b"quorumlog: "):
                    error = line.decode().strip()
                    yield {"event": EXITED, "level": "error", "error": error, "host": self.name}
                with suppress(ValueError):  # such a line, or one that was cut
                    yield {**json.loads(line), "host": self.name}


class ProcessWorld:
    """Implements :class:`year.world.World`."""

    day_s = 1
    patience_s = _PATIENCE_S

    def __init__(self, directory: Path, s3: Any, stack: ExitStack) -> None:
        """``stack`` ends the nodes, and unmounts their disks."""
        self.directory = directory
        self.can_fill_disks = _can_mount(directory / "trial")
        self._stack = stack
        self._hosts: list[ProcessHost] = []
        self._s3 = s3
        self._unreachable: set[str] = set()

    def now_ms(self) -> int:
        return time.time_ns() // 1_000_000

    def awake_s(self) -> float:
        return time.monotonic()

    async def pass_days(self, days: float) -> None:
        """Return at once, because each step of the scenario takes some of these days."""

    def new_host(self, name: str) -> ProcessHost:
        host = ProcessHost(name, self.directory)
        if self.can_fill_disks:
            self._stack.enter_context(mounted(host.mount, _DISK_MIB))
        else:
            host.mount.mkdir()
        self._stack.callback(host.end)
        self._hosts.append(host)
        return host

    def new_client(self, servers: Sequence[str], timeout_s: float) -> AsyncClient:
        # With a clock, the client renews its leases itself, and starts no process for that.
        return AsyncClient(
            *servers, request_timeout_s=timeout_s, connect_timeout_s=timeout_s, clock=SystemClock()
        )

    async def run(
        self, arguments: Sequence[str], host: object = None, variables: Mapping[str, str] = {}
    ) -> Ended:
        ended = await asyncio.to_thread(
            run_forked, arguments, environment_for([]) | variables, timeout_s=3 * _PATIENCE_S
        )
        return Ended(ended.returncode, ended.stdout, ended.stderr)

    def new_location(self, name: str) -> str:
        return f"{self._s3.new_url()}-{name}"

    def bucket(self, location: str) -> Bucket:
        return open_bucket("location", location, None, None)

    def set_reachable(self, location: str, is_reachable: bool) -> None:
        folder = location.rpartition("/")[2]
        if is_reachable:
            self._unreachable.remove(folder)
        else:
            self._unreachable.add(folder)

    def fault_of(self, method: str, path: str) -> int | None:
        """The status with which the proxy of the S3 server refuses a request, if it does."""
        is_refused = any(folder in path for folder in list(self._unreachable))
        return _UNAVAILABLE if is_refused else None

    async def kafka_send(
        self, servers: Sequence[str], topic: str, partition: int, values: Sequence[bytes]
    ) -> list[int]:
        return await asyncio.to_thread(_kafka_send, servers, topic, partition, values)

    async def kafka_read(
        self, servers: Sequence[str], topic: str, partition: int
    ) -> dict[int, bytes]:
        return await asyncio.to_thread(_kafka_read, servers, topic, partition)

    def new_log_events(self) -> list[dict[str, Any]]:
        return [event for host in self._hosts for event in host.new_log_events()]


@contextmanager
def running_world(directory: Path) -> Iterator[ProcessWorld]:
    """Start the S3 server. At the end, all processes are killed."""
    with ExitStack() as stack:
        s3 = stack.enter_context(running_s3())
        proxy = stack.enter_context(s3.proxy())
        stack.enter_context(patch.dict(os.environ, s3.environment(proxy.port)))
        world = ProcessWorld(directory, s3, stack)
        proxy.fault = world.fault_of
        yield world


def _can_mount(directory: Path) -> bool:
    try:
        with mounted(directory, 1):
            return True
    except pytest.skip.Exception:
        return False


def _kafka_settings(servers: Sequence[str]) -> dict[str, Any]:
    # Killed nodes are part of the scenario, so their connections are not worth a line.
    return {"bootstrap.servers": ",".join(servers), "log_level": 0}


def _kafka_send(
    servers: Sequence[str], topic: str, partition: int, values: Sequence[bytes]
) -> list[int]:
    producer = confluent_kafka.Producer(_kafka_settings(servers) | {"enable.idempotence": True})
    offsets: dict[bytes, int] = {}
    errors = []

    def on_delivery(error: Any, message: Any) -> None:
        if error is None:
            offsets[message.value()] = message.offset()
        else:
            errors.append(error)

    for value in values:
        producer.produce(topic, value, partition=partition, on_delivery=on_delivery)
    if producer.flush(_PATIENCE_S) or errors:
        raise Violation(f"librdkafka cannot append to {topic}/{partition}: {errors[:1]}")
    return [offsets[value] for value in values]


def _kafka_read(servers: Sequence[str], topic: str, partition: int) -> dict[int, bytes]:
    settings = {
        "group.id": "unused",
        "enable.auto.commit": False,
        "enable.partition.eof": True,
        "auto.offset.reset": "earliest",
        "fetch.wait.max.ms": 50,
    }
    consumer = confluent_kafka.Consumer(_kafka_settings(servers) | settings)
    try:
        start = confluent_kafka.TopicPartition(topic, partition, confluent_kafka.OFFSET_BEGINNING)
        consumer.assign([start])
        values: dict[int, bytes] = {}
        while (message := consumer.poll(_PATIENCE_S)) is not None:
            if message.error() is None:
                values[message.offset()] = message.value()
            elif message.error().code() == confluent_kafka.KafkaError._PARTITION_EOF:
                return values
            else:
                raise Violation(f"librdkafka cannot read {topic}/{partition}: {message.error()}")
        raise Violation(f"librdkafka does not reach the end of {topic}/{partition}")
    finally:
        consumer.close()
