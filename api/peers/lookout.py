"""Watches the address of a peer without a stream, to notice at once if a new node starts there.

A node that starts with an empty directory may form a second cluster at the address of a member. It
learns of its mistake from our hello (``node/joining/other_clusters.py``), which should arrive
before its first election ends. The attempts to open a stream are too costly to be that frequent. A
refused TCP connection is not.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final, NoReturn

from quorumlog._shared.net.addresses import parse_address
from quorumlog._shared.net.channels import routes
from quorumlog.api.peers.link import PeerLink
from quorumlog.discovery.resolver import SystemResolver
from quorumlog.errors import ConfigError

_INTERVAL_S: Final = 0.2
"""Below the default election timeout."""
_ATTEMPTS: Final = 5
"""A host name is resolved once for this number of attempts."""
_CONNECT_TIMEOUT_S: Final = 1.0
_PAUSE_S: Final = 1.0


async def watch_address(
    link: PeerLink,
    resolve: Callable[[], str | None],
    on_listening: Callable[[str], Awaitable[None]],
) -> NoReturn:
    """While ``link`` has no stream, call ``on_listening`` as soon as a process listens at the
    peer's address, and then at intervals."""
    while True:
        await link.wait_for_end()
        await asyncio.sleep(_INTERVAL_S)
        address = resolve()
        if link.connected or address is None:
            continue
        try:
            if not await _begins_to_listen(routes.get(address, address)):
                continue
        except (OSError, ConfigError):
            pass  # the address cannot be resolved
        else:
            if not link.connected:
                await on_listening(address)
        await asyncio.sleep(_PAUSE_S)


async def _begins_to_listen(address: str) -> bool:
    """Whether one of some attempts to connect succeeds. Raises OSError or ConfigError if
    ``address`` cannot be resolved."""
    targets = await SystemResolver().addresses(*parse_address("address", address))
    loop = asyncio.get_running_loop()
    for attempt in range(_ATTEMPTS):
        if attempt:
            await asyncio.sleep(_INTERVAL_S)
        for host, port in targets:
            with suppress(OSError):  # includes TimeoutError
                async with asyncio.timeout(_CONNECT_TIMEOUT_S):
                    transport, _ = await loop.create_connection(asyncio.Protocol, host, port)
                transport.close()
                return True
    return False
