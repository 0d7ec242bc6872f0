"""How the settings of a node let it identify callers, and the warnings if it cannot."""

from collections.abc import Callable

from quorumlog._base.runtime.logger import get_logger
from quorumlog._shared.net.addresses import is_loopback, parse_address
from quorumlog._shared.net.channels import Metadata
from quorumlog._shared.net.tls.certificates import NodeCertificates
from quorumlog._shared.permissions.tokens import node_token
from quorumlog.api.permissions_service import AUTH_TAG
from quorumlog.discovery.keyring import GossipKeys
from quorumlog.errors import ConfigError
from quorumlog.server.access.callers import Credentials, NodeTokens
from quorumlog.server.node.config import NodeConfig
from quorumlog.server.node.ports.clear_text import is_exposed
from quorumlog.server.status.gossip_view import EXPOSED_TAG, PUBLIC_TAG

_log = get_logger(__name__)


def own_token(config: NodeConfig) -> str:
    """Return the token with which a client acts as a node; ``""`` if the node accepts none."""
    return node_token(GossipKeys.load(config.gossip_keys).keys[0]) if config.uses_tokens else ""


class Access:
    """What the settings of a node mean for permissions.

    Attributes:
        tokens: the tokens with which nodes prove to each other that they are nodes.
        knows_nodes: this node can tell other nodes from clients, which permissions need.
    """

    def __init__(
        self, config: NodeConfig, certificates: NodeCertificates | None, keys: GossipKeys | None
    ) -> None:
        self._config = config
        self._is_exposed = is_exposed(config.listen, certificates)
        host, _ = parse_address("listen", config.listen)
        self._is_public = config.uses_tokens and not is_loopback(host)
        requires_tls = certificates is not None and not certificates.accepts_clear_text
        self.knows_nodes = config.uses_tokens or requires_tls
        self.tokens = NodeTokens()
        # Otherwise forged gossip could make this node send its token to any address.
        if keys is not None and config.gossip_verify == "both":
            self.tokens = NodeTokens(lambda: keys.keys)

    def tags(self) -> dict[str, str]:
        tags = {
            AUTH_TAG: self.knows_nodes,
            EXPOSED_TAG: self._is_exposed,
            PUBLIC_TAG: self._is_public,
        }
        return {tag: "1" for tag, is_set in tags.items() if is_set}

    def on_behalf_of(self, credentials: Credentials) -> Callable[[], Metadata]:
        return lambda: self.tokens.on_behalf_of(credentials)

    def check_permissions(self, are_on: bool) -> None:
        """Warn if other machines need no credentials. Raises as :meth:`check_can_enforce`."""
        self.check_can_enforce(are_on)
        if self._is_public and not are_on:
            _log.warning(
                "callers_not_authenticated",
                listen=self._config.listen,
                error="every program that reaches this address can read and change all data",
                hint="turn permissions on: see docs/operations/permissions.md",
            )

    def check_can_enforce(self, are_on: bool) -> None:
        """Raise ConfigError if permissions are on, and any caller could act as a node here."""
        if are_on and not self.knows_nodes:
            raise ConfigError(
                "permissions are on in this cluster, but this node cannot tell nodes from clients: "
                "start it with TLS (tls_mode require), or with --auth-mode tokens and --gossip-keys"
            )
