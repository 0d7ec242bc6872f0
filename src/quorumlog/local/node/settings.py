"""The settings of the node of a ``file:`` directory, in the shared and in the exclusive mode."""

import os
from contextlib import suppress
from dataclasses import replace
from typing import Final

from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.system import expand_home
from quorumlog.protocol.shared_directory import SETTINGS_NAME
from quorumlog.server.node.config import NodeConfig, read_settings

_log = get_logger(__name__)

_PATHS: Final = ("keys", "audit_log", "object_storage")
"""The settings with a path that a node without a network uses."""


def config_of(path: str) -> NodeConfig:
    """Return the settings in the directory's own file, or the defaults if it has none.

    The environment does not count, because the node must be the same whichever program starts it.
    For the same reason, relative paths begin at the directory.

    Raises:
        ConfigError: a setting is invalid.
    """
    settings = f"{path}/{SETTINGS_NAME}"
    values = read_settings(settings) if os.path.exists(settings) else {}
    for name in _PATHS:
        if values.get(name) and not (name == "object_storage" and "://" in values[name]):
            values[name] = _resolved(name, expand_home(name, values[name]), path)
    return NodeConfig(**values | {"data_dir": path})


def _resolved(name: str, value: str, directory: str) -> str:
    """Return the absolute path for the setting ``name``.

    With ``exclusive=1``, release 0.4 began at the working directory of the program. Such a program
    must keep its keys and its bucket, so that path still counts if something is there, or if only
    there something can be created. The node of the shared mode works in ``directory`` itself.
    """
    own = os.path.join(directory, value)
    with suppress(FileNotFoundError):  # the working directory was deleted
        earlier = os.path.join(os.getcwd(), value)
        only_has_parent = _has_parent(earlier) and not _has_parent(own)
        is_other = os.path.realpath(earlier) != os.path.realpath(own)
        if is_other and (os.path.exists(earlier) or only_has_parent):
            _log.warning(
                "path_taken_from_working_directory",
                setting=name,
                path=earlier,
                remedy=f"write an absolute path in {directory}/{SETTINGS_NAME}",
            )
            return earlier
    return own


def _has_parent(path: str) -> bool:
    return os.path.isdir(os.path.dirname(path.rstrip("/")))


def for_reading(config: NodeConfig) -> NodeConfig:
    """Return ``config`` for a node that only reads: without a reserve, scrubbing and audit log."""
    return replace(config, disk_reserve_bytes=0, scrub_bytes_s=0, audit_log="")
