"""Resolves the names of seeds, again at each attempt, because the addresses can change."""

import socket
from dataclasses import dataclass
from typing import Final, Protocol

from quorumlog._base.runtime.threads import to_thread
from quorumlog.discovery.wire.messages import Address
from quorumlog.errors import ConfigError

_LOOKUP_TIMEOUT_S: Final = 5.0


@dataclass(frozen=True, slots=True)
class ServiceTarget:
    """One SRV record (RFC 2782). Targets with a lower ``priority`` are tried first."""

    host: str
    port: int
    priority: int = 0
    weight: int = 0


class Resolver(Protocol):
    """The DNS lookups for seeds."""

    async def addresses(self, host: str, port: int) -> list[Address]:
        """Return all IPv4 and IPv6 addresses of ``host``, in the order to try.

        Raises ``OSError``.
        """
        ...

    async def services(self, name: str) -> list[ServiceTarget]:
        """Return the SRV records of ``name``. Raises ``OSError``, also if there are none."""
        ...

    def require_services(self) -> None:
        """Raise ``ConfigError`` if this resolver cannot look up SRV records."""
        ...


class SystemResolver:
    """Uses the resolver of the system for addresses, and dnspython for SRV records.

    ``name_server`` replaces the DNS servers of /etc/resolv.conf for SRV records.
    """

    def __init__(self, name_server: Address | None = None) -> None:
        self._name_server = name_server

    async def addresses(self, host: str, port: int) -> list[Address]:
        try:
            found = await to_thread(socket.getaddrinfo, host, port, type=socket.SOCK_STREAM)
        except UnicodeError as error:
            # Python raises this for a label that is empty or longer than 63 bytes.
            raise OSError(f"{host!r} is not a valid DNS name: {error}") from error
        return list(dict.fromkeys((str(info[4][0]), port) for info in found))

    async def services(self, name: str) -> list[ServiceTarget]:
        # Imported here, because the import takes 80 ms and only SRV seeds need it.
        from dns.asyncresolver import Resolver as DnsResolver
        from dns.exception import DNSException
        from dns.rdtypes.IN.SRV import SRV

        try:
            # A new resolver each time, because /etc/resolv.conf can change while the node runs.
            resolver = DnsResolver(configure=self._name_server is None)
            if self._name_server is not None:
                host, resolver.port = self._name_server
                resolver.nameservers = [host]
            answer = await resolver.resolve(name, "SRV", lifetime=_LOOKUP_TIMEOUT_S, search=True)
        except DNSException as error:
            raise OSError(f"{name} has no SRV records: {error}") from error
        records = [record for record in answer if isinstance(record, SRV)]
        return [
            ServiceTarget(
                record.target.to_text(omit_final_dot=True),
                record.port,
                record.priority,
                record.weight,
            )
            for record in records
        ]

    def require_services(self) -> None:
        try:
            import dns.asyncresolver  # noqa: F401
        except ImportError as error:
            raise ConfigError(
                "a seed dns+srv:// requires the package dnspython, which is not installed: run "
                "`pip install 'quorumlog[dns]'`"
            ) from error
