"""The client's interface to the network: connections to nodes, calls and streams of messages.

``GrpcConnector`` (``grpc_transport.py``) implements it for ``host:port``, and ``LocalConnector``
(``local_transport.py``) for ``file:`` and ``memory:``. The rest of the client uses only asyncio, so
a simulator can run it with its own event loop and :class:`Connector`.

All errors are those of ``quorumlog.errors``. ``Unavailable`` itself, not a subclass, means that the
connection failed: the node may have received the request.
"""

from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Any, Final, Protocol, TypeVar, runtime_checkable

from google.protobuf.message import Message

if TYPE_CHECKING:
    from quorumlog._base.runtime.loop_thread import LoopThread
    from quorumlog._base.runtime.system import PathArgument
    from quorumlog.client.known_store import KnownStore
    from quorumlog.log.key_index.paging import KeyRead, RecordPage
    from quorumlog.log.key_index.queries import QueryRead
    from quorumlog.protocol.topic_id import TopicId

MessageT = TypeVar("MessageT", bound=Message)
ResponseT_co = TypeVar("ResponseT_co", bound=Message, covariant=True)

ReadKeyNow = Callable[
    [str, int, "TopicId", "KeyRead | QueryRead", Sequence[int]], "RecordPage | None"
]
"""As :meth:`AddressedConnector.read_key_now`."""

LOG_SERVICE: Final = "/quorumlog.v1.Log/"
TABLES_SERVICE: Final = "/quorumlog.tables.v1.Tables/"
ADMIN_SERVICE: Final = "/quorumlog.v1.Admin/"
PERMISSIONS_SERVICE: Final = "/quorumlog.permissions.v1.Permissions/"
QUOTAS_SERVICE: Final = "/quorumlog.quotas.v1.Quotas/"
BACKUPS_SERVICE: Final = "/quorumlog.backup.v1.Backups/"


class Stream(Protocol[ResponseT_co]):
    """A streaming call. One task can send while another one receives.

    After the call has failed, both methods raise its error. A stream that can pass responses on
    without waking a task also has a method for :func:`deliver_responses`, and one that has to
    connect first has one for :func:`wait_open`.
    """

    @property
    def has_ended(self) -> bool:
        """Whether it is known that no further request can be sent."""
        ...

    async def send(self, request: Message) -> None:
        """Send one request, waiting for flow control. For duplex streams only."""
        ...

    async def receive(self) -> ResponseT_co | None:
        """Return the next response, or None when the peer has closed the stream without error."""
        ...

    def cancel(self) -> None:
        """Cancel the call without waiting. A pending ``receive`` raises an error."""
        ...


async def deliver_responses(stream: Stream[MessageT], handler: Callable[[MessageT], None]) -> None:
    """Call ``handler`` with each response of a new stream, until its end. Raises as ``receive``,
    and what ``handler`` raises."""
    if hasattr(stream, "deliver_responses"):
        await stream.deliver_responses(handler)
    else:
        while (response := await stream.receive()) is not None:
            handler(response)


async def wait_open(stream: Stream[Any]) -> None:
    """Wait until a duplex stream has a connection to its node. Raises as ``send``."""
    if hasattr(stream, "wait_open"):
        await stream.wait_open()


def allow_opening(stream: Stream[Any], limit_s: float) -> None:
    """Set the time limit of :func:`wait_open`, if the stream has one."""
    if hasattr(stream, "open_limit_s"):
        stream.open_limit_s = limit_s


class Connection(Protocol):
    """A connection to one node. It connects at the first call, and again after a failure.

    One that can reconnect without a failed call also has the property ``is_connected``.
    """

    async def unary(
        self, method: str, request: Message, response_type: type[MessageT], timeout_s: float
    ) -> MessageT:
        """Call ``method`` (``/package.Service/Name``) and return its response.

        Raises:
            OutcomeUnknown: no response within ``timeout_s``.
            NodeTooOld: the node lacks the method, or an option of the request.
        """
        ...

    def stream(
        self, method: str, response_type: type[MessageT], request: Message | None = None
    ) -> Stream[MessageT]:
        """Open a stream of responses to ``request``, or a duplex stream if that is None."""
        ...

    async def close(self) -> None:
        """Cancel all calls and close the connection. Can be called again."""
        ...


def reconnect(connection: Connection) -> None:
    """Let a proxy choose another node for further calls, if the transport can."""
    if (method := getattr(connection, "reconnect", None)) is not None:
        method()


def is_connected(connection: Connection) -> bool:
    """False: the next call makes a new connection, which another process may accept."""
    return getattr(connection, "is_connected", True)


class Connector(Protocol):
    """The factory of a client's connections."""

    def connect(self, address: str) -> Connection:
        """Return a connection to ``host:port``. This does not connect yet, so it cannot fail."""
        ...


@runtime_checkable
class RelayingConnector(Connector, Protocol):
    """A connector whose nodes relay calls to each other."""

    def connect_through(self, server: str, address: str) -> Connection:
        """Return a connection to ``server`` whose calls are for the node at ``address``."""
        ...


BackUp = Callable[[Any, "PathArgument", "PathArgument | None"], Awaitable[None]]
"""Takes an ``AsyncClient``, the path of the copy, and the path of its key file."""


class AddressedConnector:
    """The base of connectors that lead to one node, whose ``address`` is not ``host:port``.

    ``LocalConnector`` derives from it. The code that creates one for ``file:`` or ``memory:`` sets
    the attributes that apply, and the client reads them.
    """

    address: str
    messages: str = "the log of this program"
    """Where that node logs its errors."""
    has_direct_calls: bool = False
    """Whether ``unary`` may be called outside of the event loop (``runtime/calling_thread.py``)."""
    node_thread: "Callable[[], LoopThread] | None" = None
    """Returns the thread of this process that runs the node. A blocking client then runs there too,
    and needs no thread and no event loop of its own."""
    reopen: "Callable[[], Connector] | None" = None
    """Returns a connector to the same data for the child of a fork. None: no other process can
    reach the node."""
    store: "KnownStore | None" = None
    """What the client has seen in its directory. None: it has no directory."""
    back_up: "BackUp | None" = None
    """Implements ``client.backup``. That needs the code of a node, which no client imports."""

    def read_key_now(
        self,
        topic: str,
        partition: int,
        topic_id: "TopicId",
        read: "KeyRead | QueryRead",
        seen: Sequence[int],
    ) -> "RecordPage | None":
        """Answer ``read`` in the calling thread, from the memory of a node in this process. None:
        it has to be sent. Raises HistoryLost if one of the offsets ``seen`` is lost."""
        return None

    def release(self) -> None:
        """The client is closing, whether it has connected or not. Any thread may call this."""
