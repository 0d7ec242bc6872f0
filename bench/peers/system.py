"""What each system provides to be measured."""

import abc
import asyncio
import importlib.metadata
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NamedTuple

from bench.figures import Scale

NODES: Final = 3
START_LIMIT_S: Final = 60.0
ANSWER_LIMIT_S: Final = 0.5
"""Clients that do not look for the new leader themselves send again after this time."""

PYTHON: Final = "Python"

STEADY_GAIN: Final = 1.1

_OUTAGE_LIMIT_S: Final = 60.0
_PAUSE_S: Final = 0.01


class Missing(Exception):
    """The system cannot run on this machine. The message says why and what to install."""


class Done(NamedTuple):
    """How many records were acknowledged or read, and the time without that to connect."""

    records: int
    seconds: float


Bulk = Callable[[str, bytes, int], Awaitable[Done]]
"""Sends a value to a topic a number of times, or reads that many of its records."""

Single = Callable[[str, bytes], Awaitable[float]]
"""Sends one record, again if necessary. Returns ``time.perf_counter()`` of the acknowledgement."""

Latencies = Callable[[str, bytes, float], Awaitable[list[float]]]
"""Sends a value to a topic for a number of seconds. Returns the seconds that each record took."""


@dataclass(frozen=True)
class Client:
    """The ways in which a client can do each kind of work, under texts that name their settings.

    Of several ways, the fastest is measured. Work without a way is left out.
    """

    send_many: Mapping[str, Bulk] = field(default_factory=dict)
    send_each: Mapping[str, Bulk] = field(default_factory=dict)
    """With a call and an answer for each record."""
    send_one: Mapping[str, Single] = field(default_factory=dict)
    one_at_a_time: Mapping[str, Latencies] = field(default_factory=dict)
    """If this is empty, the latencies are taken with ``send_one``."""
    read: Mapping[str, Bulk] = field(default_factory=dict)
    """The program gets the bytes of each value."""
    read_each: Mapping[str, Bulk] = field(default_factory=dict)
    """The program gets an object for each record."""


@dataclass(frozen=True)
class Variant:
    """A system with its durability and the language of its client."""

    system: str
    on_disk: bool = True
    """Whether a majority has a record on disk when it is acknowledged."""
    language: str = PYTHON

    @property
    def place(self) -> str:
        return "with fsync" if self.on_disk else "without fsync"

    @property
    def title(self) -> str:
        language = "" if self.language == PYTHON else f", {self.language}"
        return f"{self.place}{language}"

    @property
    def label(self) -> str:
        return f"{self.system}, {self.title}"


class Cluster(abc.ABC):
    """Three running nodes. Topics have one partition and three replicas."""

    @abc.abstractmethod
    def client(self, variant: Variant) -> Client:
        """Raises Missing if this client is not installed."""

    @abc.abstractmethod
    async def create(self, topic: str, variant: Variant) -> None:
        """Return when the topic accepts records."""

    @abc.abstractmethod
    async def fill(self, topic: str, value: bytes, count: int, *, singly: bool) -> None:
        """Create a topic for readers. ``singly``: each record gets a batch of its own."""

    def delete(self, topic: str) -> None:  # noqa: B027  # a subclass need not override it
        """Free the disk space of a topic. Only a cluster with many variants needs to."""

    @abc.abstractmethod
    async def stored(self, topic: str) -> int:
        """The number of records that the servers report."""

    @abc.abstractmethod
    async def leader(self, topic: str) -> Callable[[int], None]:
        """A function that sends a signal to the leader of ``topic``."""

    async def sender_for_silence(self, topic: str) -> Single | None:
        """A way to send that leaves a silent leader sooner than the usual one, if there is any."""
        return None

    async def heat(self, variant: Variant, scale: Scale) -> bool:
        """Warm up programs that compile while they run. Returns whether they became steady."""
        return True


Run = Callable[[Path], AbstractAsyncContextManager[Cluster]]
"""Starts three nodes, whose command lines name the directory, and stops them at the end."""


@dataclass(frozen=True)
class System:
    """A system, and the clusters on which its variants are measured."""

    name: str
    packages: Sequence[str]
    """Of its clients in Python."""
    version: Callable[[], str]
    """Of the servers. Raises Missing."""
    clusters: Sequence[tuple[Run, Sequence[Variant]]]
    failover: Run
    """The cluster whose leader is killed, or falls silent."""
    notes: Sequence[str] = ()
    """For readers of the table: durability, and the settings of the servers."""


def timed(call: Callable[[str, bytes, int], Awaitable[int]]) -> Bulk:
    """A way from a function that returns the number of records."""

    async def way(topic: str, value: bytes, count: int) -> Done:
        started = time.perf_counter()
        records = await call(topic, value, count)
        return Done(records, time.perf_counter() - started)

    return way


def is_steady(speeds: Sequence[float]) -> bool:
    """Whether the last two runs were hardly faster than the best one before them."""
    return len(speeds) > 2 and max(speeds[-2:]) <= STEADY_GAIN * max(speeds[:-2])


def settings_text(settings: Mapping[str, object]) -> str:
    """Markdown."""
    return f"`{' '.join(f'{name}={value}' for name, value in settings.items())}`"


def package_version(package: str) -> str:
    """The version of a Python package.

    Raises:
        Missing: it is not installed.
    """
    try:
        return importlib.metadata.version(package)
    except importlib.metadata.PackageNotFoundError:
        raise Missing(
            f"the Python package {package} is not installed: pip install --group bench"
        ) from None


def client_version(package: str) -> str:
    """For the words "with ..." after the name of a system."""
    return "its own client" if package == "quorumlog" else f"{package} {package_version(package)}"


async def repeat_until_done(
    attempt: Callable[[], Awaitable[object]],
    *failures: type[Exception],
    limit_s: float = _OUTAGE_LIMIT_S,
) -> None:
    """Await ``attempt()`` again until it raises none of ``failures``.

    Raises:
        TimeoutError: it still does after ``limit_s``.
    """
    deadline = time.monotonic() + limit_s
    while True:
        try:
            await attempt()
            return
        except failures as error:
            if time.monotonic() > deadline:
                raise TimeoutError(f"no success within {limit_s:.0f} s: {error!r}") from error
        await asyncio.sleep(_PAUSE_S)
