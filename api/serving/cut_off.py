"""Sends gRPC clients away from a node that is cut off (docs/design/client.md#cut-off-nodes).

A stub keeps its connection whatever its calls return, and a TCP proxy chooses a node only for a new
connection. So the node closes the connection of a call that it could not serve.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from quorumlog._shared.net.accepted_sockets import AcceptedSockets
from quorumlog.api.serving.grpc_caller import GrpcCaller
from quorumlog.api.serving.grpc_relay import TargetUnreachable
from quorumlog.api.serving.methods import Method
from quorumlog.errors import OutcomeUnknown, Overloaded, Unavailable
from quorumlog.server.access.callers import RELAYED_FOR

CLOSE_AFTER_S: Final = 1.0
"""The status of the call leaves first, and no client has to reconnect more often."""

_EARLY_CANCEL_S: Final = 0.5
"""A client cancels a call at its own deadline, which is a little before that of the node."""

_STUB_SERVICES: Final = (
    "/quorumlog.v1.Records/",
    "/quorumlog.v1.GroupService/",
    "/quorumlog.v1.EventService/",
    "/log.v1.Log/",
)
"""Neither nodes nor the Python client call these."""

_OWN_AGENT: Final = "grpc-python-asyncio/"
"""The user agent of nodes and of the Python client, in every release."""


class StrandedClients:
    """Closes the connections on which calls fail while ``is_cut_off``."""

    def __init__(self, sockets: AcceptedSockets, is_cut_off: Callable[[], bool]) -> None:
        self._sockets = sockets
        self._is_cut_off = is_cut_off
        self._due: dict[str, asyncio.TimerHandle] = {}
        """At most one for each connection."""

    def call_failed(self, method: Method, caller: GrpcCaller, error: BaseException) -> None:
        if not (method.is_for_clients and self._is_cut_off() and _is_unserved(caller, error)):
            return
        # A relay or an HTTP/2 proxy chooses a node for each call, and its clients share the
        # connection.
        if caller.header(RELAYED_FOR) or caller.header("x-forwarded-for"):
            return
        # Nodes and the Python client turn to other nodes by themselves, and closing would put
        # their other writes in doubt. But the client of release 0.6 stays with its relay.
        is_stub = method.path.startswith(_STUB_SERVICES)
        is_stub = is_stub or not caller.header("user-agent").startswith(_OWN_AGENT)
        peer = caller.address()
        if (is_stub or isinstance(error, TargetUnreachable)) and peer not in self._due:
            loop = asyncio.get_running_loop()
            self._due[peer] = loop.call_later(CLOSE_AFTER_S, self._disconnect, peer)

    def close(self) -> None:
        while self._due:
            self._due.popitem()[1].cancel()

    def _disconnect(self, peer: str) -> None:
        del self._due[peer]
        if self._is_cut_off():
            self._sockets.shut_down(peer)


def _is_unserved(caller: GrpcCaller, error: BaseException) -> bool:
    """Whether the call may have failed because other nodes cannot be reached."""
    if isinstance(error, asyncio.CancelledError):
        return caller.remaining_s() < _EARLY_CANCEL_S
    if isinstance(error, Overloaded):
        return False
    return isinstance(error, Unavailable | OutcomeUnknown | TargetUnreachable)
