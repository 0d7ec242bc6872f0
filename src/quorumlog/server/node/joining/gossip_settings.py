"""Derives the settings of gossip from those of the node."""

from quorumlog._base.runtime.logger import get_logger
from quorumlog._shared.net.addresses import is_loopback, is_wildcard, parse_address
from quorumlog.discovery.config import GossipConfig
from quorumlog.discovery.keyring import GossipKeys
from quorumlog.discovery.resolver import Resolver, SystemResolver
from quorumlog.discovery.sockets import best_address
from quorumlog.server.node.config import NodeConfig

_log = get_logger(__name__)


def gossip_config(config: NodeConfig) -> GossipConfig:
    return GossipConfig(
        label=config.gossip_label,
        verify_incoming=config.gossip_verify == "both",
        verify_outgoing=config.gossip_verify != "none",
    )


def load_gossip_keys(config: NodeConfig) -> GossipKeys | None:
    """Read the gossip keys, or return None if gossip is not encrypted. Raises ``ConfigError`` for
    an invalid file."""
    return GossipKeys.load(config.gossip_keys) if config.gossip_keys else None


async def gossip_advertise(
    config: NodeConfig, resolver: Resolver | None = None
) -> tuple[str, int] | None:
    """Return the address at which other nodes reach this node's gossip. Port 0 means the port of
    its socket.

    None means the address at which it listens. If it listens on all interfaces, that is the address
    of the default route.
    """
    if config.gossip_advertise:
        return parse_address("gossip_advertise", config.gossip_advertise)
    bound_host, _ = config.gossip_address
    if not is_wildcard(bound_host):
        return None
    host, _ = parse_address("advertise", config.advertise or config.listen)
    try:
        addresses = await (resolver or SystemResolver()).addresses(host, 0)
    except OSError as error:
        reason = str(error)
    else:
        # On Debian, the name of the machine resolves to 127.0.1.1.
        usable = [each for each, _ in addresses if is_loopback(host) or not is_loopback(each)]
        if usable:
            return best_address(usable, bound_host), 0
        reason = f"{host} is {addresses[0][0]} here"
    _log.warning(
        "gossip_address_guessed",
        error=f"the host of `advertise` gives no address for gossip: {reason}",
        hint="the address of the default route is used; set gossip_advertise where it is another",
    )
    return None
