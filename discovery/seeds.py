"""Finds the other members: contacts the seeds in ``--join`` until one answers."""

import asyncio
import re
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from enum import Enum
from ipaddress import IPv6Address, ip_address
from typing import Final

from quorumlog._base.runtime.backoff import Backoff
from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.rate_limit import RateLimit
from quorumlog._base.runtime.tasks import gather
from quorumlog._shared.net.addresses import parse_address
from quorumlog.discovery.config import GossipConfig
from quorumlog.discovery.resolver import Resolver
from quorumlog.discovery.sockets import reachable_host
from quorumlog.discovery.wire.messages import Address
from quorumlog.errors import ConfigError, InvariantViolation

_log = get_logger(__name__)

MAX_SEEDS: Final = 64
MAX_ADDRESSES: Final = 256
"""Addresses of one seed in one attempt. Further ones are ignored."""
_FIRST_WAIT_SHARE: Final = 1 / 40
_LOG_INTERVAL_S: Final = 30.0
_ADDRESSES: Final = "dns+a://"
_SERVICE: Final = "dns+srv://"
_NO_HOST: Final = re.compile(r"[]:/[\s]")
"""Characters that neither a name nor an IPv4 address contains."""
_SERVICE_NAME: Final = re.compile(r"(_[a-zA-Z0-9-]{1,62}\.){2}[a-zA-Z0-9_.-]{1,120}")


class SeedKind(Enum):
    """What a seed refers to."""

    MEMBER = "member"
    """One member. Any of its addresses is sufficient."""
    ADDRESSES = "addresses"
    """One member at each address of the name."""
    SERVICE = "service"
    """One member for each SRV record of the name. Each may have several addresses."""


@dataclass(frozen=True, slots=True)
class Seed:
    """An address at which other members may be found. ``port`` is 0 for a service, because its
    records contain the ports."""

    kind: SeedKind
    host: str
    port: int


def parse_seed(text: str) -> Seed:
    """Parse ``HOST:PORT``, ``dns+a://HOST:PORT`` or ``dns+srv://_SERVICE._PROTOCOL.NAME``.

    HOST is a name, an IPv4 address or an IPv6 address in brackets. Raises ``ConfigError``.
    """
    if "," in text:
        raise ConfigError(
            f"the seed {text!r} contains a comma: specify each seed separately, as --join A:7946 "
            '--join B:7946, or in a file as join = ["A:7946", "B:7946"]'
        )
    if text.startswith(_SERVICE):
        name = text.removeprefix(_SERVICE)
        if not _SERVICE_NAME.fullmatch(name):
            raise ConfigError(f"the seed {text!r} is not dns+srv://_SERVICE._PROTOCOL.NAME")
        return Seed(SeedKind.SERVICE, name, 0)
    kind = SeedKind.ADDRESSES if text.startswith(_ADDRESSES) else SeedKind.MEMBER
    host, port = _host_and_port(text.removeprefix(_ADDRESSES))
    if not host or not port:
        raise ConfigError(
            f"the seed {text!r} is not HOST:PORT, dns+a://HOST:PORT or "
            "dns+srv://_SERVICE._PROTOCOL.NAME, where HOST is a name, an IPv4 address or an IPv6 "
            "address in brackets"
        )
    return Seed(kind, host, port)


def _host_and_port(address: str) -> tuple[str, int]:
    """Split ``address``, and remove the brackets of an IPv6 address. Returns an empty host if it is
    invalid."""
    try:
        host, port = parse_address("a seed", address)
        if address.startswith("["):
            return str(IPv6Address(host)), port
    except ValueError:
        return "", 0
    return "" if _NO_HOST.search(host) else host, port


class SeedFinder:
    """Contacts the seeds until this node knows another member, and later those that are not
    members.

    ``push_pull`` does a push/pull with an address, and raises an exception if it fails. ``running``
    returns the addresses of the running members, that of this node first. ``bound`` is the address
    at which this node listens, which can be a wildcard. Raises ``ConfigError`` for an invalid seed,
    for too many seeds, or if the library for SRV records is missing.
    """

    def __init__(
        self,
        seeds: Sequence[str],
        *,
        push_pull: Callable[[Address], Awaitable[None]],
        running: Callable[[], list[Address]],
        bound: Address,
        resolver: Resolver,
        config: GossipConfig,
    ) -> None:
        if len(seeds) > MAX_SEEDS:
            raise ConfigError(f"there are {len(seeds)} seeds and the limit is {MAX_SEEDS}")
        self._seeds = {seed: parse_seed(seed) for seed in seeds}
        if any(seed.kind is SeedKind.SERVICE for seed in self._seeds.values()):
            resolver.require_services()
        self._resolver = resolver
        self._push_pull = push_pull
        self._running = running
        self._bound = bound
        self._config = config
        self._limits = {seed: RateLimit(_LOG_INTERVAL_S) for seed in seeds}
        self._logged_own: set[str] = set()
        self._is_own: dict[str, bool] = {}
        """Whether each seed was only this node itself in the last attempt."""
        self._addresses: dict[str, list[Address]] = {}

    @property
    def addresses(self) -> set[Address]:
        """The addresses that the seeds had when they were last resolved."""
        return {address for found in self._addresses.values() for address in found}

    @property
    def tried(self) -> bool:
        """Whether each seed was tried once: at all its addresses, or until one answered.

        The state of the members that answered is known then. True without seeds.
        """
        return len(self._is_own) == len(self._seeds)

    @property
    def only_this_node(self) -> bool:
        """Whether each seed was only this node itself in the last attempt.

        A seed that did not answer or has no address can be another node. True without seeds.
        """
        return self.tried and all(self._is_own.values())

    async def run(self) -> None:
        """Contact the seeds until cancelled.

        While this node knows no other member, the interval starts at a fortieth of ``seed_retry_s``
        and doubles. Later, only seeds that are not members are contacted. So two halves of a
        cluster that started separately find each other.
        """
        if not self._seeds:
            return
        longest_s = self._config.seed_retry_s
        backoff = Backoff(longest_s * _FIRST_WAIT_SHARE, longest_s)
        while True:
            await gather(*(self._try(seed) for seed in self._seeds))
            if len(self._running()) > 1:
                backoff.reset()
                await asyncio.sleep(longest_s)
            else:
                await asyncio.sleep(backoff.next_s())

    async def _try(self, text: str) -> None:
        """Contact the members that one seed refers to, unless they are known to run."""
        seed = self._seeds[text]
        addresses: list[Address] = []
        reason: Exception | None = None
        try:
            async with asyncio.timeout(self._config.stream_timeout_s):
                addresses = self._addresses[text] = await self._resolve(seed)
        except Exception as error:  # an error in a resolver must not end the attempts
            reason = error
        contact = self._contact_any if seed.kind is SeedKind.MEMBER else self._contact_all
        found, failure = await contact(addresses)
        self._is_own[text] = self._are_own(addresses)
        if not found and self._should_log(text):
            self._report(text, addresses, failure or reason)

    def _should_log(self, text: str) -> bool:
        """Whether to log that a seed was not reached.

        If the seed is only this node itself, this is no error. It is logged once, and only while no
        other member is known.
        """
        if not self._is_own[text]:
            self._logged_own.discard(text)
            return True
        is_logged = text in self._logged_own or len(self._running()) > 1
        self._logged_own.add(text)
        return not is_logged

    def _are_own(self, addresses: list[Address]) -> bool:
        """Whether all ``addresses`` of the families that this node can reach are its own."""
        own = {self._running()[0], self._bound}
        host, port = self._bound
        if ip_address(host).is_unspecified:
            own |= {("127.0.0.1", port), ("::1", port), (reachable_host(host), port)}
        families = {":" in each[0] for each in (self._running()[0], self._bound)}
        reachable = [each for each in addresses if (":" in each[0]) in families]
        return bool(reachable) and own.issuperset(reachable)

    async def _resolve(self, seed: Seed) -> list[Address]:
        """Return up to ``MAX_ADDRESSES`` different addresses.

        Raises ``OSError`` if there are none.
        """
        if seed.kind is not SeedKind.SERVICE:
            return (await self._resolver.addresses(seed.host, seed.port))[:MAX_ADDRESSES]
        targets = await self._resolver.services(seed.host)
        # A target "." means that the service is not available (RFC 2782).
        named = [target for target in targets if target.host not in ("", ".") and target.port]
        named.sort(key=lambda target: (target.priority, -target.weight, target.host, target.port))
        results = await gather(
            *(self._resolver.addresses(each.host, each.port) for each in named[:MAX_ADDRESSES]),
            return_exceptions=True,
        )
        addresses: dict[Address, None] = {}
        reason = OSError(f"{seed.host} names no host")
        for result in results:
            if isinstance(result, OSError):
                reason = result
            elif isinstance(result, BaseException):
                raise result
            else:
                addresses.update(dict.fromkeys(result))
        if not addresses:
            raise reason
        return list(addresses)[:MAX_ADDRESSES]

    async def _contact_any(self, addresses: list[Address]) -> tuple[bool, Exception | None]:
        """Try the addresses until one answers or is that of a running member.

        Returns whether one did, and otherwise the last error.
        """
        reason: Exception | None = None
        for address in addresses:
            if address in self._running():
                return True, None
            reason = await self._contact(address)
            if reason is None:
                return True, None
        return False, reason

    async def _contact_all(self, addresses: list[Address]) -> tuple[bool, Exception | None]:
        """Contact all addresses that are not running members, one after the other.

        Returns whether another member is at one of them, and the last error. The first answer
        contains most of the other members, so they need no contact.
        """
        found = False
        reason: Exception | None = OSError("there is no other node") if addresses else None
        for address in addresses:
            own, *others = self._running()
            if address == own:
                continue
            failure = None if address in others else await self._contact(address)
            found = found or failure is None
            reason = failure or reason
        return found, reason

    async def _contact(self, address: Address) -> Exception | None:
        try:
            await self._push_pull(address)
        except InvariantViolation:
            raise
        except Exception as error:
            return error
        return None

    def _report(self, text: str, addresses: list[Address], reason: Exception | None) -> None:
        limit = self._limits[text]
        if limit.allows(asyncio.get_running_loop().time()):
            _log.warning(
                "seed_unreachable",
                seed=text,
                addresses=[f"{host}:{port}" for host, port in addresses],
                error=str(reason) or type(reason).__name__,
                alone=len(self._running()) <= 1,
                not_logged=limit.take_suppressed(),
            )
