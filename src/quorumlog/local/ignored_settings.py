"""Warns a program of the settings for its directory that have no effect.

The client does this, because the program sees no message of a node in another process. The node
reads the same ``quorumlog.toml`` (``node/settings.py``), and raises the errors in it.
"""

import os
import tomllib
from typing import Final

from quorumlog._base.program_warnings import warn_of_clear_text, warn_of_loss
from quorumlog._base.text import text_of
from quorumlog.protocol.shared_directory import SETTINGS_NAME

ONLY_FOR_SERVE: Final = frozenset(
    {
        *("data_dir", "workers", "log_format", "metrics_max_names"),
        *("listen", "advertise", "stream_port", "join", "bootstrap_expect", "rack"),
        *("gossip", "gossip_advertise", "gossip_keys", "gossip_label", "gossip_verify"),
        *("leader_return_ms", "retention_max_lag_ms"),
        *("tls_ca", "tls_cert", "tls_key", "tls_mode", "auth_mode"),
        *("http", "http_api", "http_hosts", "kafka", "kafka_advertise", "kafka_auto_partitions"),
    }
)

_OFF: Final[tuple[object, ...]] = ("", "off", 0, [])
"""These values ask for nothing that is then missing."""

_shown: Final[set[str]] = set()


def warn_of_ignored_settings(directory: str) -> None:
    """Show a ``RuntimeWarning`` once in each process. It is never raised."""
    path = f"{directory}/{SETTINGS_NAME}"
    try:
        settings = _read(path)
        if _is_for_serve(settings.get("data_dir"), directory):
            return
    except (OSError, ValueError, RecursionError):
        return
    names = [
        name for name, value in settings.items() if name in ONLY_FOR_SERVE and value not in _OFF
    ]
    message = (
        f"{path} has settings that are ignored at a file: address, and need `quorumlog serve`: "
        f"{', '.join(names)}. Remove them. If `serve` uses this file too, set data_dir in it to "
        f"{directory}"
    )
    if names and message not in _shown:
        _shown.add(message)
        warn_of_loss(message, may_raise=False)


def warn_unless_encrypted(directory: str) -> None:
    """Call this if ``QUORUMLOG_KEYS`` is set. The node ignores the environment, because any program
    may start it, and those without the variable could no longer open the directory."""
    path = f"{directory}/{SETTINGS_NAME}"
    try:
        has_keys = os.path.exists(path) and _read(path).get("keys")
    except (OSError, ValueError, RecursionError):
        return
    if not has_keys and directory not in _shown:
        _shown.add(directory)
        warn_of_clear_text(directory, f'write keys = "FILE" in {path}')


def _read(path: str) -> dict[str, object]:
    with open(path, "rb") as file:
        return tomllib.loads(text_of(file.read()))


def _is_for_serve(data_dir: object, directory: str) -> bool:
    """Whether the setting ``data_dir`` lets ``quorumlog serve --config`` find ``directory``."""
    is_absolute = isinstance(data_dir, str) and os.path.isabs(data_dir)
    return is_absolute and os.path.realpath(str(data_dir)) == directory
