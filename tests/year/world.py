"""What the scenario needs of its surroundings. `simulated.py` and `processes.py` provide it."""

import json
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, Protocol

from quorumlog._base.ports import Bucket, Disk
from quorumlog.client.client import AsyncClient

MOST_WORKERS: Final = 3

EXITED: Final = "exited"
"""The log event for the ``error`` that a process of a node has printed before its exit."""


@dataclass(frozen=True, slots=True)
class Ended:
    """The result of a command line."""

    code: int
    stdout: str
    stderr: str

    @property
    def document(self) -> Any:
        """What the command has printed for ``--json``."""
        return json.loads(self.stdout)

    @property
    def text(self) -> str:
        return (self.stdout + self.stderr).strip()

    def __str__(self) -> str:
        return f"exit code {self.code}: {self.text[:2000]}"


class Host(Protocol):
    """A machine with a disk. Each address has room for the ports of ``MOST_WORKERS``."""

    name: str
    listen: str
    gossip: str
    kafka: str
    data_dir: str
    config_file: Path
    disk: Disk

    @property
    def is_running(self) -> bool:
        """False before the start of the node, and after it was stopped or has exited."""

    def start(self) -> None:
        """Run ``quorumlog serve --config``, and do not wait for it."""

    async def stop(self) -> None:
        """Send SIGTERM, and wait for the end of the node."""

    async def kill(self) -> None:
        """End the node and its workers at once."""

    async def lose(self) -> None:
        """Kill the node, and destroy its disk."""

    def full_disk(self) -> AbstractContextManager[None]:
        """In the block, another program has taken all free space."""


class World(Protocol):
    """
    Attributes:
        day_s: the length of a day of the scenario, on the clocks of the nodes.
        patience_s: the time limit for anything that has to happen.
        directory: for the files of keys and settings.
        can_fill_disks: false if the hosts have no disks of their own, which need root.
    """

    day_s: int
    patience_s: float
    directory: Path
    can_fill_disks: bool

    def now_ms(self) -> int:
        """The time on the clocks of the nodes."""

    def awake_s(self) -> float:
        """A monotonic time for limits, without the days that ``pass_days`` has skipped."""

    async def pass_days(self, days: float) -> None:
        """Let time pass. No call may be in progress."""

    def new_host(self, name: str) -> Host: ...

    def new_client(self, servers: Sequence[str], timeout_s: float) -> AsyncClient: ...

    async def run(
        self, arguments: Sequence[str], host: Host | None = None, variables: Mapping[str, str] = {}
    ) -> Ended:
        """Run ``quorumlog`` on ``host``, or on the machine of the operator.

        ``variables`` are added to its environment.
        """

    def new_location(self, name: str) -> str:
        """Create an empty bucket, and return it as ``object_storage`` and the commands take it."""

    def bucket(self, location: str) -> Bucket: ...

    def set_reachable(self, location: str, is_reachable: bool) -> None: ...

    async def kafka_send(
        self, servers: Sequence[str], topic: str, partition: int, values: Sequence[bytes]
    ) -> list[int]:
        """Append with a client of Kafka, and return the offsets."""

    async def kafka_read(
        self, servers: Sequence[str], topic: str, partition: int
    ) -> dict[int, bytes]:
        """Read a whole partition with a client of Kafka. Returns the values by their offsets."""

    def new_log_events(self) -> list[dict[str, Any]]:
        """What the nodes have logged since the last call. ``host`` is the name of the machine."""
