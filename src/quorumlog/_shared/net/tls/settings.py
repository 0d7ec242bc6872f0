"""The settings of TLS, and the name that marks the certificate of a node."""

import os
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from quorumlog._base.runtime.system import PathArgument, absolute_path
from quorumlog.errors import ConfigError

NODE_NAME: Final = "node.quorumlog.internal"
"""A certificate belongs to a node if it has this DNS name. Public authorities do not issue it."""

MODES: Final = ("accept", "prefer", "require")
"""The steps from clear text to TLS. Nodes at neighbouring steps work together."""

VARIABLES: Final = ("QUORUMLOG_TLS_CA", "QUORUMLOG_TLS_CERT", "QUORUMLOG_TLS_KEY")


@dataclass(frozen=True, slots=True, init=False)
class Tls:
    """The PEM files for TLS. Pass it as ``tls`` to ``connect`` if the cluster uses TLS, or to
    ``Replicated``. You can replace them while the program runs: the next connection notices that,
    and they are used when they have passed their checks.

    Args:
        ca: the certificates of all authorities to trust.
        cert: the certificate of this program, with its intermediate certificates. A client
            of nodes with ``auth_mode`` ``tokens`` needs none.
        key: its private key, without a password.
    """

    ca: str
    cert: str
    key: str

    def __init__(
        self, *, ca: PathArgument, cert: PathArgument = "", key: PathArgument = ""
    ) -> None:
        if bool(cert) != bool(key):
            raise ConfigError("Tls needs both cert and key, or neither of them")
        object.__setattr__(self, "ca", absolute_path("ca", ca))
        for name, path in (("cert", cert), ("key", key)):
            object.__setattr__(self, name, absolute_path(name, path) if path else "")

    @staticmethod
    def from_environment(environment: Mapping[str, str] | None = None) -> "Tls | None":
        """Return the files that ``QUORUMLOG_TLS_CA``, ``QUORUMLOG_TLS_CERT`` and
        ``QUORUMLOG_TLS_KEY`` name in ``environment``, by default that of the process.

        Returns None if none of them is set. Raises ``ConfigError`` if a needed one is missing.
        """
        source = os.environ if environment is None else environment
        return tls_of({name: source.get(name) for name in VARIABLES})


def tls_of(paths: Mapping[str, str | None], *, is_node: bool = False) -> Tls | None:
    """Return the files of three settings, or None if none is set.

    Args:
        paths: the authorities, the certificate and the key, by the names of their settings.
        is_node: the authorities alone are not enough.

    Raises:
        ConfigError: a needed one is missing.
    """
    ca, cert, key = paths.values()
    if ca and cert and key:
        return Tls(ca=ca, cert=cert, key=key)
    if ca and not (cert or key or is_node):
        return Tls(ca=ca)
    if ca or cert or key:
        missing = " and ".join(name for name, path in paths.items() if not path)
        raise ConfigError(f"TLS needs all of {', '.join(paths)}: set {missing} as well")
    return None


def check_mode(mode: str, tls: Tls | None) -> None:
    """Raise ConfigError unless ``mode`` is valid. It is empty if the user has not set it."""
    if mode and mode not in MODES:
        raise ConfigError(f"tls_mode must be accept, prefer or require, not {mode!r}")
    if mode and tls is None:
        raise ConfigError(
            f"tls_mode is {mode}, but this node has no certificate: set the files for TLS as well"
        )
