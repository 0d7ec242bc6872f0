"""What Kafka's clients have in common: connections, with frames that kio encodes, and Metadata."""

import asyncio
import random
from collections.abc import AsyncIterator, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from quorumlog.errors import Unavailable
from quorumlog.server.kafka.wire.codes import Code
from sim.history import Violation
from sim.kafka.ports import METHOD
from sim.process import Process
from sim.rpc import Session
from support.kafka_sessions import ClientSession
from support.kafka_wire import Wire

if TYPE_CHECKING:
    from sim.kafka.workload import KafkaClients

MOVED: Final = (
    Code.NOT_COORDINATOR,
    Code.COORDINATOR_NOT_AVAILABLE,
    Code.COORDINATOR_LOAD_IN_PROGRESS,
)
"""After these errors, a client looks for its coordinator again."""

_ELECTION_WAIT_S: Final = 4.0
"""A node may wait for an election before it names a leader. The timeouts here are much shorter than
the real ones, so they are extended for such a request."""


class Retry(Exception):
    """The client has to find a node again, and repeat its request."""


class Leader(NamedTuple):
    address: str
    epoch: int


class Connection(Wire):
    """A connection to one node. Reading raises EOFError or Unavailable when it has ended."""

    def __init__(self, session: Session, address: str) -> None:
        super().__init__(session.send, self)
        self.session = session
        self.address = address
        self.fetches = ClientSession()
        self._buffer = b""

    async def readexactly(self, size_bytes: int) -> bytes:
        while len(self._buffer) < size_bytes:
            if (data := await self.session.responses.get()) is None:
                raise EOFError
            self._buffer += data
        data, self._buffer = self._buffer[:size_bytes], self._buffer[size_bytes:]
        return data


class Client:
    """Believes the node that it asks for Metadata, as Kafka's clients do.

    It replaces its list of brokers by that of the answer, and asks the same node for as long as the
    connection works. It returns to its first list only if it reaches none of the brokers. It asks
    only after an error, because the real clients' period of five minutes is longer than a run.
    """

    def __init__(self, world: "KafkaClients", process: Process, rng: random.Random) -> None:
        self.world = world
        self.process = process
        self.rng = rng
        self.timeout_s = rng.choice((0.7, 1.5, 3.0))
        self.leaders: dict[int, Leader] = {}
        """By partition."""
        self.needs_metadata = True
        self._connections: dict[str, Connection] = {}
        self._brokers = list(world.machines.servers)
        self._unreachable: set[str] = set()
        self._informant: str | None = None
        """The node that it asks for Metadata."""
        self._topic_id: object = None
        self._epochs: dict[int, int] = {}
        """The largest leader epoch that it has seen, by partition."""
        world.fabric.client(process)

    async def run(self) -> None:
        while not self.is_done:
            try:
                await self.step()
            except Retry:
                await asyncio.sleep(self.backoff_s())
        self.disconnect()

    def disconnect(self) -> None:
        for connection in self._connections.values():
            connection.session.cancel()

    @property
    def is_done(self) -> bool:
        return self.world.is_over

    async def step(self) -> None:
        """Each kind of client has its own. It raises Retry to be called again after a pause."""
        raise NotImplementedError

    def waits_for(self) -> str | None:
        """Describe what the client still has to do. None: it has done all that it can."""
        raise NotImplementedError

    def backoff_s(self) -> float:
        return self.rng.uniform(0.02, 0.25)

    def code_of(self, what: str, result: Any, expected: Sequence[Code]) -> Code:
        code = Code(result.error_code)
        self.world.trace.add(f"{self.process.name}: {what}: {code.name}")
        if code and code not in expected:
            raise Violation(f"{self.process.name}: {what} fails with {code.name}: {result}")
        return code

    # -- connections ---------------------------------------------------------------------------

    def connect(self, address: str) -> Connection:
        return Connection(self.world.fabric.open(self.process, address, METHOD), address)

    @asynccontextmanager
    async def connected(self, address: str, wait_s: float = 0.0) -> AsyncIterator[Connection]:
        """Like Kafka's clients, this ends the connection if a response is late."""
        if address not in self._connections:
            self._connections[address] = self.connect(address)
        try:
            async with asyncio.timeout(self.timeout_s + wait_s):
                yield self._connections[address]
        except (TimeoutError, EOFError, Unavailable) as error:
            self._connections.pop(address).session.cancel()
            self._unreachable.add(address)
            self.needs_metadata = True
            if address == self._informant:
                self._informant = None
            raise Retry from error
        self._unreachable.discard(address)

    def connected_to_any(self) -> AbstractAsyncContextManager[Connection]:
        return self.connected(self._any_broker(), _ELECTION_WAIT_S)

    def _any_broker(self) -> str:
        if self._unreachable.issuperset(self._brokers):
            self._brokers = list(self.world.machines.servers)
            self._unreachable.clear()
        return self.rng.choice([each for each in self._brokers if each not in self._unreachable])

    # -- metadata ------------------------------------------------------------------------------

    def start_at(self, address: str) -> None:
        """Ask this node next, as a client does that has it first in its configuration."""
        self._informant = address
        self.needs_metadata = True

    async def describe(self, topic: str, *, create: bool = False) -> tuple[Any, dict[int, str]]:
        """Return the topic in a Metadata response, and the addresses of its brokers by their id."""
        address = self._informant = self._informant or self._any_broker()
        self.world.cut.note_metadata_request(address)
        async with self.connected(address, _ELECTION_WAIT_S) as wire:
            response = await wire.metadata([topic], create)
        addresses = {each.node_id: f"{each.host}:{each.port}" for each in response.brokers}
        if response.controller_id not in addresses:
            # The admin client of librdkafka would wait for this broker, and never ask again.
            raise Violation(f"the brokers of {address} do not include its controller: {response}")
        self._brokers = list(addresses.values())
        return response.topics[0], addresses

    async def refresh(self) -> None:
        """Learn the leaders of the topic."""
        may_be_missing = self.world.topic_may_be_missing
        topic, addresses = await self.describe(self.world.TOPIC)
        self.needs_metadata = False
        expected = [Code.LEADER_NOT_AVAILABLE]
        if may_be_missing:
            expected.append(Code.UNKNOWN_TOPIC_OR_PARTITION)
        if self.code_of(f"metadata of {self._informant}", topic, expected):
            self.leaders.clear()
            return
        if topic.topic_id != self._topic_id:
            self._topic_id = topic.topic_id
            self._epochs.clear()
        for each in topic.partitions:
            at, epoch = each.partition_index, each.leader_epoch
            if 0 <= epoch < self._epochs.get(at, 0):
                continue
            self._epochs[at] = max(epoch, self._epochs.get(at, 0))
            if each.leader_id in addresses:
                self.leaders[at] = Leader(addresses[each.leader_id], epoch)
            else:
                self.leaders.pop(at, None)

    async def leader_of(self, partition: int) -> Leader:
        if self.needs_metadata or partition not in self.leaders:
            await self.refresh()
        if partition not in self.leaders:
            raise Retry
        return self.leaders[partition]
