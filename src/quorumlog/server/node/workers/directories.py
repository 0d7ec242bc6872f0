"""The directories of the workers of a node.

The workers of a node are numbered from 0. Worker 0 has the data directory itself, so a node gets
more workers without any conversion. Each *further* worker has ``workers/NUMBER`` in it.
"""

from typing import Final

from quorumlog._base.ports import Disk
from quorumlog.server.node.config import NodeConfig

WORKERS: Final = "workers"


def directory_of(data_dir: str, number: int) -> str:
    return f"{data_dir}/{WORKERS}/{number}" if number else data_dir


def has_workers(disk: Disk, config: NodeConfig) -> bool:
    """Whether the node is to get further workers, or still has some."""
    return (config.workers or 1) > 1 or bool(further_workers_in(disk, config.data_dir))


def further_workers_in(disk: Disk, data_dir: str) -> list[int]:
    """The numbers of the further workers that have a directory, sorted."""
    try:
        names = disk.list_directory(f"{data_dir}/{WORKERS}")
    except OSError:
        return []
    # Only names that `directory_of` returns count: not "01", and not "1.removed".
    return sorted(
        int(name) for name in names if name.isascii() and name.isdigit() and name[0] != "0"
    )
