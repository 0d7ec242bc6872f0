"""Requests from the process of the tests to the processes that it has started.

``testing.Cluster`` controls its helper processes, such as the one that cuts the network, over Unix
sockets. A message is a pickle after its size in four bytes. Each request has a number, which its
response repeats.

The tests' process uses a :class:`Requester`. A helper process loops over :func:`receive_request`,
and answers with :meth:`Request.respond`.
"""

import pickle
import socket
import threading
from dataclasses import dataclass, field
from typing import Any, Final

_SIZE_BYTES: Final = 4


@dataclass(frozen=True, slots=True)
class Routes:
    """The addresses at which a node reaches the others, by the addresses that those advertise.
    They let a test send the traffic between nodes through the process that can cut it."""

    grpc: dict[str, str] = field(default_factory=dict)
    gossip: dict[tuple[str, int], tuple[str, int]] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Inherited:
    """What a node takes over from the process of the tests, as it was when the cluster started.

    A fork has those of the fork server, which are as old as the first cluster of the process. With
    these, a node would look for its bucket at another endpoint than the test has set.
    """

    variables: dict[str, str]
    working_directory: str


def encode(message: object) -> bytes:
    """Return ``message`` after its size. macOS has no Unix sockets that keep messages apart and
    report their end."""
    data = pickle.dumps(message)
    return len(data).to_bytes(_SIZE_BYTES) + data


def receive(connection: socket.socket) -> Any:
    """Wait for a message. None: the other process has ended."""
    # The size stays in the socket, so that Ctrl-C or a timeout cannot split a message.
    size = connection.recv(_SIZE_BYTES, socket.MSG_PEEK)
    if not size:
        return None
    data = connection.recv(_SIZE_BYTES + int.from_bytes(size), socket.MSG_WAITALL)
    return pickle.loads(data[_SIZE_BYTES:])


class Requester:
    """Sends requests and waits for their responses. Any thread can use it."""

    def __init__(self, connection: socket.socket) -> None:
        self._connection = connection
        self._lock = threading.Lock()
        self._number = 0

    def request(self, *content: object, attached: socket.socket | None = None) -> Any:
        """Return the response. ``attached`` is a socket that the other process gets.

        Raises OSError if the other process has ended.
        """
        descriptors = [] if attached is None else [attached.fileno()]
        with self._lock:
            self._number += 1
            socket.send_fds(self._connection, [encode((self._number, content))], descriptors)
            while message := receive(self._connection):
                number, response = message
                # An exception, such as that of Ctrl-C, may have interrupted an earlier request.
                if number == self._number:
                    return response
        raise ConnectionResetError("the other process has ended")

    def close(self) -> None:
        self._connection.close()


class Request:
    """A request as the started process receives it: its ``content``, and the socket that is
    ``attached`` to it, if any."""

    def __init__(self, connection: socket.socket, data: bytes, descriptors: list[int]) -> None:
        self._connection = connection
        self._number, self.content = pickle.loads(data)
        self.attached = socket.socket(fileno=descriptors[0]) if descriptors else None

    def respond(self, response: object) -> None:
        self._connection.sendall(encode((self._number, response)))


def receive_request(connection: socket.socket) -> Request | None:
    """Wait for a request. None: the other process has ended, or has closed the connection."""
    size, descriptors, _, _ = socket.recv_fds(connection, _SIZE_BYTES, 1)
    if not size:
        return None
    return Request(
        connection, connection.recv(int.from_bytes(size), socket.MSG_WAITALL), descriptors
    )
