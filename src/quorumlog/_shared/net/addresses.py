"""Addresses of nodes: ``HOST:PORT``."""

import errno
import ipaddress
import socket
from typing import Final

from quorumlog.errors import ConfigError, InvalidArgument

_BACKLOG: Final = 1024
"""Connections that wait to be accepted. The kernel ignores further ones, which retry only after
seconds."""
_MAX_HOST_BYTES: Final = 254
"""The longest name of DNS, with its final dot."""


def parse_address(
    name: str, value: str, error: type[InvalidArgument] = ConfigError
) -> tuple[str, int]:
    """Return the host and port of ``HOST:PORT``; ``[::1]:7400`` for IPv6.

    Args:
        name: the setting or argument that has this value, for the error.

    Raises:
        ConfigError, or the given ``error``: ``value`` is not HOST:PORT.
    """
    host, _, port = str(value).rpartition(":")
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    is_host = host and "[" not in host and "]" not in host
    if not is_host or not _is_port(port):
        raise error(f"{name} must be HOST:PORT, for example 127.0.0.1:7400, not {value!r}")
    return host, int(port)


def _is_port(text: str) -> bool:
    # Python refuses to read numbers of thousands of digits.
    return text.isascii() and text.isdigit() and len(text) <= 5 and int(text) <= 65535


def is_wildcard(host: str) -> bool:
    """Whether ``host`` means all interfaces."""
    address = _numeric(host)
    return host in ("", "*") or (address is not None and address.is_unspecified)


def is_loopback(host: str) -> bool:
    """Whether ``host`` means the local machine, on every machine."""
    address = _numeric(host)
    return host == "localhost" or (address is not None and address.is_loopback)


def is_ip_address(host: str) -> bool:
    """Whether ``host`` needs no resolution."""
    try:
        ipaddress.ip_address(host.strip("[]").partition("%")[0])
    except ValueError:
        return False
    return True


def check_can_be_dialled(name: str, value: str) -> None:
    """Raise ConfigError, which names the setting, unless ``value`` is HOST:PORT of one machine."""
    host, _ = parse_address(name, value)
    if len(host.encode()) > _MAX_HOST_BYTES:
        raise ConfigError(
            f"the host of {name} must have at most {_MAX_HOST_BYTES} bytes, not "
            f"{len(host.encode())}"
        )
    address = _numeric(host)
    if is_wildcard(host) or (address is not None and address.is_multicast):
        raise ConfigError(
            f"{name} is {value}, and other nodes cannot connect to it: set it to the HOST:PORT "
            "at which they reach this node"
        )


def listening_socket(host: str, port: int) -> socket.socket:
    """Listen at the first address of ``host`` that this machine has. Raises OSError."""
    failure = OSError(f"{host} has no address")
    for family, _, _, _, place in socket.getaddrinfo(
        host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
    ):
        is_both = place[0] == "::" and socket.has_dualstack_ipv6()
        try:
            return socket.create_server(
                place, family=family, backlog=_BACKLOG, dualstack_ipv6=is_both
            )
        except OSError as error:
            if error.errno == errno.EADDRINUSE:
                raise
            failure = error
    raise failure


def _numeric(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    """Return the IP address that ``host`` is, or None if it is a name.

    An IPv4 address may also have the form ``::ffff:10.0.0.1``, or one of the short forms that the
    system accepts, such as ``0``.
    """
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        try:
            return ipaddress.IPv4Address(socket.inet_aton(host))
        except (OSError, ValueError):
            return None
    mapped = address.ipv4_mapped if isinstance(address, ipaddress.IPv6Address) else None
    return mapped or address
