"""The present places of ``selection.ENTRY_POINTS``."""

from quorumlog.cli.connect import CliContext
from quorumlog.cli.main import cli, run
from quorumlog.node.config import load_config
from quorumlog.testing.ports import HOST
from quorumlog.types import Offset

__all__ = ["HOST", "CliContext", "Offset", "cli", "load_config", "run"]
