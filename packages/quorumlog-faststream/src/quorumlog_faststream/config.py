"""What a broker shares with its routers, subscribers and publishers."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from os import PathLike

from faststream._internal.configs import BrokerConfig
from faststream.exceptions import IncorrectState

from quorumlog import AsyncClient, ConsumedRecord, Tls
from quorumlog.client.models import RecordMetadata


class Hooks:
    """The points at which the test client (``testing.py``) observes a broker. Here they
    do nothing."""

    async def before_use(self, client: AsyncClient, topic: str) -> None:
        """Is called before a subscriber or a producer is created."""

    async def published(self, records: Sequence[RecordMetadata]) -> None:
        """Is called when records without a delay are acknowledged."""

    def failed(self, record: ConsumedRecord, error: Exception) -> None:
        """Is called for an error of a first attempt that no middleware has suppressed."""

    def handled(self, reader: object, record: ConsumedRecord) -> None:
        """Is called when a handler has ended. ``reader`` is the same for the members of a group."""


@dataclass
class Connection:
    """The addresses of the cluster, and the client while the broker is connected."""

    servers: Sequence[str] = ()
    tls: Tls | None = None
    token: str | PathLike[str] | None = field(default=None, repr=False)
    hooks: Hooks = field(default_factory=Hooks)
    opened: AsyncClient | None = None

    @property
    def client(self) -> AsyncClient:
        if self.opened is None:
            raise IncorrectState("the broker is not connected: call `connect` or `start` first")
        return self.opened


@dataclass(kw_only=True)
class QuorumlogConfig(BrokerConfig):
    """The settings of a broker or a router. A router has its own until it is included. Then it uses
    the connection of the broker.
    """

    connection: Connection = field(default_factory=Connection)
