"""Tells the operator if other machines can use a node without TLS."""

from quorumlog._base.runtime.logger import get_logger
from quorumlog._shared.net.addresses import is_loopback, parse_address
from quorumlog._shared.net.tls.certificates import NodeCertificates

_log = get_logger(__name__)


def is_exposed(listen: str, certificates: NodeCertificates | None) -> bool:
    """Whether a node accepts clear text at ``listen``, and that is beyond loopback."""
    accepts_clear_text = certificates is None or certificates.accepts_clear_text
    return accepts_clear_text and not is_loopback(parse_address("listen", listen)[0])


def warn_if_exposed(
    listen: str, certificates: NodeCertificates | None, uses_tokens: bool = False
) -> None:
    if is_exposed(listen, certificates):
        _log.warning(
            "clear_text_accepted",
            listen=listen,
            error="every program on the network can read tokens and data"
            if uses_tokens
            else "every program that reaches this address can read and change all data",
            hint="give the nodes certificates (`quorumlog certs`), or use a network that you trust"
            if certificates is None
            else "set tls_mode to require when all nodes and clients use TLS",
        )
