"""``grpc.health.v1.Health``, for load balancers and the probes of Kubernetes."""

import asyncio
from collections.abc import AsyncIterator, Mapping
from typing import Any, Final

from grpc_health.v1 import health_pb2

from quorumlog.errors import NodeTooOld, NotFound
from quorumlog.server.access.callers import Caller

HEALTH: Final = health_pb2.DESCRIPTOR.services_by_name["Health"]

_STATUS: Final = {True: "SERVING", False: "NOT_SERVING", None: "SERVICE_UNKNOWN"}


class HealthService:
    """The status of the node under several names, such as ``readiness``, and the handlers that
    report it. The protocol calls each such name a *service*, and ``""`` is the whole server.

    The node's gRPC server (``node/ports/server.py``) calls :meth:`set` when the state changes, and
    :meth:`shut_down` before it stops. The capitalized methods handle the calls of the same names.
    """

    def __init__(self) -> None:
        self._serving: Mapping[str, bool] = {}
        self._changed = asyncio.Event()
        self._is_shut_down = False

    def set(self, serving: Mapping[str, bool]) -> None:
        """Set the status of all services, by name."""
        if not self._is_shut_down:
            self._serving = serving
            # This wakes the calls of Watch that wait now, and no later ones.
            self._changed.set()
            self._changed.clear()

    def shut_down(self) -> None:
        """Report NOT_SERVING from now on."""
        self.set(dict.fromkeys(self._serving, False))
        self._is_shut_down = True

    async def Check(self, request: Any, caller: Caller) -> Any:
        if request.service not in self._serving:
            raise NotFound(f"there is no service {request.service[:200]!r}")
        return self._status(request.service)

    async def List(self, request: Any, caller: Caller) -> Any:
        """Only some releases of the protocol have this method."""
        raise NodeTooOld("this node does not list the health of its services: call Check")

    async def Watch(self, request: Any, caller: Caller) -> AsyncIterator[Any]:
        """Send the present status, and then each change."""
        while True:
            sent = self._status(request.service)
            yield sent
            while self._status(request.service) == sent:
                await self._changed.wait()

    def _status(self, service: str) -> Any:
        return health_pb2.HealthCheckResponse(status=_STATUS[self._serving.get(service)])
