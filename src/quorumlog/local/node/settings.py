"""The settings of the node of a ``file:`` directory, in the shared and in the exclusive mode."""

import os
from dataclasses import replace

from quorumlog.node.config import NodeConfig, load_config
from quorumlog.protocol.shared_directory import SETTINGS_NAME


def config_of(path: str) -> NodeConfig:
    """Return the settings in the directory's own file, or the defaults if it has none.

    The environment does not count, because the node must be the same whichever program starts it.

    Raises:
        ConfigError: a setting is invalid.
    """
    settings = f"{path}/{SETTINGS_NAME}"
    return load_config({"data_dir": path}, {}, settings if os.path.exists(settings) else None)


def for_reading(config: NodeConfig) -> NodeConfig:
    """Return ``config`` for a node that only reads: without a reserve, scrubbing and audit log."""
    return replace(config, disk_reserve_bytes=0, scrub_bytes_s=0, audit_log="")
