"""The two sockets of gossip: UDP and TCP on the same port."""

import errno
import socket
from collections.abc import Sequence
from ipaddress import ip_address
from typing import Final

from quorumlog.discovery.wire.messages import Address
from quorumlog.errors import AddressInUse, ConfigError

routes: Final[dict[Address, Address]] = {}
"""Addresses to which this process sends instead of others, as in
``quorumlog._shared.net.channels``."""

_BIND_TRIES: Final = 16
_BACKLOG: Final = 64
_RECEIVE_BUFFER_BYTES: Final = 1024 * 1024
_MAPPED: Final = "::ffff:"
"""Prefix of an IPv4 address in an IPv6 socket."""


def bind_pair(host: str, port: int) -> tuple[socket.socket, socket.socket]:
    """Return a bound UDP socket and a listening TCP socket with the same port.

    Port 0 uses any free one. Raises ``AddressInUse``, and ``ConfigError`` if this machine does not
    have the address.
    """
    check_port(host, port)
    for _ in range(_BIND_TRIES if port == 0 else 1):
        stream = _bind(host, port, socket.SOCK_STREAM)
        try:
            packets = _bind(host, stream.getsockname()[1], socket.SOCK_DGRAM)
        except AddressInUse:
            stream.close()
            continue
        stream.listen(_BACKLOG)
        return packets, stream
    raise _in_use(host, port)


def check_port(host: str, port: int) -> None:
    """Raise ``ConfigError`` for an invalid port. 0 is valid."""
    if not 0 <= port < 65_536:
        raise ConfigError(f"the gossip address {host}:{port} must have a port from 0 to 65535")


def unknown_address(message: str) -> ConfigError:
    """The error for a name or an interface that does not exist. During a boot, it may be late."""
    error = ConfigError(message)
    error._may_be_temporary = True
    return error


def best_address(hosts: Sequence[str], bound_host: str) -> str:
    """Choose the address to advertise from those of one name.

    This is one of the family of ``bound_host``, to which the socket is bound, and preferably one of
    this machine.
    """

    def distance(host: str) -> tuple[bool, bool]:
        is_reachable = bound_host == "::" or (":" in host) == (":" in bound_host)
        return not is_reachable, not _is_local(host)

    return min(hosts, key=distance)


def _is_local(host: str) -> bool:
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.bind((host, 0))
    except OSError:
        return False
    return True


def reachable_host(bound_host: str) -> str:
    """Return the address to advertise for a socket that is bound to ``bound_host``.

    For a wildcard, this is the source address of the default route, or loopback if there is none.
    ``::`` also receives IPv4, so it uses the IPv4 route if there is none for IPv6.
    """
    host = ip_address(bound_host)
    if not host.is_unspecified:
        return bound_host
    found = _of_default_route(bound_host)
    if host.version == 6 and ip_address(found).is_loopback:
        other = _of_default_route("0.0.0.0")
        found = found if ip_address(other).is_loopback else other
    return found


def _of_default_route(wildcard: str) -> str:
    family, far, loopback = (
        (socket.AF_INET, "192.0.2.1", "127.0.0.1")
        if wildcard == "0.0.0.0"
        else (socket.AF_INET6, "2001:db8::1", "::1")
    )
    # Connecting a UDP socket sends nothing. It only looks up the route.
    with socket.socket(family, socket.SOCK_DGRAM) as probe:
        try:
            probe.connect((far, 9))
        except OSError:
            return loopback
        return str(probe.getsockname()[0])


class HostConverter:
    """Converts hosts from the form in messages to the form that a bound socket needs."""

    def __init__(self, bound: socket.socket) -> None:
        self._is_v6 = bound.family == socket.AF_INET6
        self._is_v4 = not self._is_v6 or _is_for_both(bound)

    def to_socket(self, host: str) -> str | None:
        """Return ``host`` in the form that the socket needs, or None if it cannot send there."""
        if ":" in host:
            return host if self._is_v6 else None
        if not self._is_v4:
            return None
        return _MAPPED + host if self._is_v6 else host


def from_socket(host: str) -> str:
    """Convert a host from the form of a socket to the form in messages."""
    return host.removeprefix(_MAPPED)


def bound_address(bound: socket.socket) -> Address:
    name = bound.getsockname()
    return str(name[0]), int(name[1])


def _is_for_both(bound: socket.socket) -> bool:
    """Whether an IPv6 socket also sends and receives over IPv4."""
    is_any = ip_address(bound_address(bound)[0]).is_unspecified
    return is_any and not bound.getsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY)


def _bind(host: str, port: int, kind: socket.SocketKind) -> socket.socket:
    try:
        family = socket.getaddrinfo(host, port, type=kind, flags=socket.AI_PASSIVE)[0][0]
    except OSError as error:
        raise _unusable(host, port, error) from error
    except UnicodeError as error:
        raise ConfigError(f"the gossip address {host}:{port} cannot be used: {error}") from error
    bound = socket.socket(family, kind)
    try:
        bound.setblocking(False)
        if kind is socket.SOCK_STREAM:
            bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        else:
            bound.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _RECEIVE_BUFFER_BYTES)
        bound.bind((host, port))
    except OSError as error:
        bound.close()
        if error.errno == errno.EADDRINUSE:
            raise _in_use(host, port) from error
        raise _unusable(host, port, error) from error
    return bound


def _unusable(host: str, port: int, error: OSError) -> ConfigError:
    return unknown_address(
        f"the gossip address {host}:{port} cannot be used: {error}: choose an address of this "
        "machine"
    )


def _in_use(host: str, port: int) -> AddressInUse:
    return AddressInUse(
        f"the gossip address {host}:{port} is in use: stop the process that uses it, or choose "
        "another address"
    )
