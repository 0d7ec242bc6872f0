"""Opens the partitions of a directory when they are first used (docs/design/embedded.md).

Opening and closing a partition costs ten syncs, and a script uses few of them. A client asks for
the metadata of a topic before it reads or writes, so that call opens the topic. Calls that may look
at any partition, such as a status or a deletion, open all of them first.

Services are treated alike. The *rare* ones, which few programs use, are imported and added only
when a client first calls a method that the node lacks.

The node of a ``file:`` address (``lone_node.py``) creates :class:`FirstUse` at its start. The
*deferred* partitions of its controller are those that it has not opened yet.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Final

from quorumlog.api.services import Services
from quorumlog.api.serving.methods import Method
from quorumlog.protocol.names import GROUP_TABLE, QUEUE_TABLE
from quorumlog.server.access.callers import Caller
from quorumlog.server.control.controller import Controller
from quorumlog.server.metadata.model import Topic
from quorumlog.types import RaftGroupId

OPEN_ALL_AFTER_S: Final = 5.0
"""A node that runs for this time is not that of a script, and does all periodic work."""

_ADMIN: Final = "/quorumlog.v1.Admin/"

_SERVICES_WITH_ROUTES: Final = (
    "/quorumlog.v1.Log/",
    "/quorumlog.v1.Records/",
    "/quorumlog.tables.v1.Tables/",
)
"""The calls of these services open nothing. For a closed partition they raise NotLeader, and the
client then asks for the metadata, which opens it."""

_TOPICS_OF_CALL: Final[Mapping[str, Callable[[Any], Sequence[str]]]] = {
    _ADMIN + "GetMetadata": lambda request: request.topics,
    _ADMIN + "DescribeTopic": lambda request: [request.name],
    _ADMIN + "CreateTopic": lambda request: [request.name],
}
"""The calls that need only the topics that they name. Without names, they are about all topics."""

_Handler = Callable[[Any, Caller], Awaitable[Any]]


class _Methods(dict[str, Method]):
    """A table of methods that calls ``complete`` once, when a path is first looked up that it
    lacks. ``complete`` may add that method."""

    def __init__(self, methods: Mapping[str, Method], complete: Callable[[], None]) -> None:
        super().__init__(methods)
        self._complete: Callable[[], None] | None = complete

    def get(self, path: str, default: Any = None) -> Any:
        if path not in self and self._complete is not None:
            self._complete()
            self._complete = None
        return super().get(path, default)


class FirstUse:
    """A layer around the methods of ``services``. It makes each method wait until the partitions
    that it needs are open, and adds the rare services when a client first asks for one."""

    def __init__(self, controller: Controller, services: Services) -> None:
        self._controller = controller
        self._services = services
        self._is_deferring = bool(controller.deferred)
        """Whether some partitions may still be closed."""
        self._guard(services.methods.values())
        services.methods = _Methods(services.methods, self._add_rare_services)

    def _add_rare_services(self) -> None:
        methods = self._services.methods
        before = set(methods)
        self._services.add_rare_services()
        self._guard(method for path, method in methods.items() if path not in before)

    def _guard(self, methods: Iterable[Method]) -> None:
        """Make ``methods`` open their partitions before they run."""
        for method in methods:
            if not method.is_stream and not method.path.startswith(_SERVICES_WITH_ROUTES):
                method.handler = partial(self._open_and_call, method.path, method.handler)

    async def open_all_later(self) -> None:
        """Complete the controller, and open the remaining partitions, after ``OPEN_ALL_AFTER_S``.
        The node runs this in a task, because retention and compaction work only on open
        partitions."""
        await asyncio.sleep(OPEN_ALL_AFTER_S)
        self._controller.create_rare_parts()
        await self._open_all()

    async def _open_and_call(self, path: str, call: _Handler, request: Any, caller: Caller) -> Any:
        topics_of = _TOPICS_OF_CALL.get(path)
        await self._open(() if topics_of is None else topics_of(request))
        return await call(request, caller)

    async def _open(self, names: Sequence[str]) -> None:
        """Open the partitions of the topics with these names. Without names, open all."""
        # For consumer groups and queues, the node itself reads topics, and asks for no metadata.
        if not names or any(name.startswith((GROUP_TABLE, QUEUE_TABLE)) for name in names):
            await self._open_all()
            return
        metadata = self._controller.metadata
        topics = [metadata.topic(name) for name in names if metadata.has_topic(name)]
        await self._controller.open_partitions(_groups_of(topics))

    async def _open_all(self) -> None:
        if self._is_deferring:
            # Not only the deferred ones: another call may have begun to open some, and not be done.
            await self._controller.open_partitions(_groups_of(self._controller.metadata.topics()))
            self._is_deferring = False


def _groups_of(topics: Iterable[Topic]) -> list[RaftGroupId]:
    """Return the Raft groups of all partitions of ``topics``."""
    return [partition.group for topic in topics for partition in topic.partitions]
