"""The settings of a replicated state machine, and the names of its nodes."""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from quorumlog._base.scalars import convert_fields
from quorumlog._shared.net.addresses import check_can_be_dialled, parse_address
from quorumlog.errors import ConfigError
from quorumlog.log.config import LogConfig, check_number, check_whole
from quorumlog.replication.config import ReplicationConfig
from quorumlog.replication.core.config import RaftConfig
from quorumlog.types import NodeId

_KIB = 1024
_MIB = 1024 * 1024


@dataclass(frozen=True, slots=True)
class ReplicatedConfig:
    """The settings of a replicated state machine, for ``Replicated(config=...)``. Use the same on
    all nodes of a group."""

    election_timeout_s: float = 0.3
    """A follower starts an election after one to two times this without a leader. A lower value
    replaces a failed leader sooner, but a slow ``apply`` may cause an election. 0.05 to 60."""
    heartbeat_s: float = 0.05
    """Interval between the heartbeats of a leader. At most half of ``election_timeout_s``."""
    snapshot_bytes: int = 16 * _MIB
    """A snapshot is written after this much log, or after as much log as the snapshot is large if
    that is more. The files of the log have this size as well. A lower value writes snapshots more
    often. A higher value needs more disk space, three to five times this, and after a crash a node
    applies more commands again. 64 KiB to 1 GiB."""
    trim_interval_s: float = 10.0
    """How often old files of the log are deleted. 0.05 to 3,600."""
    max_lag_s: float = 900.0
    """Old files are kept for a member that still needs them, unless it has been silent for this
    time. When it returns, it gets a snapshot instead. 0 to 604,800 (a week)."""
    stream_port: int | None = None
    """TCP port to which the other nodes move their gRPC streams for a lower latency. If they cannot
    reach it, they stay on gRPC. It may differ between nodes. None: a free port, or none if
    ``peers`` has another port for this node than ``listen``. 0: none."""

    def __post_init__(self) -> None:
        convert_fields(self)
        check_number("election_timeout_s", self.election_timeout_s, 0.05, 60)
        check_whole("snapshot_bytes", self.snapshot_bytes, 64 * _KIB, 1024 * _MIB)
        check_number("trim_interval_s", self.trim_interval_s, 0.05, 3600)
        check_number("max_lag_s", self.max_lag_s, 0, 604_800)
        if self.stream_port is not None:
            check_whole("stream_port", self.stream_port, 0, 65_535)
        if not 0 < 2 * self.heartbeat_s <= self.election_timeout_s:
            raise ConfigError(
                "heartbeat_s must be at most half of election_timeout_s "
                f"({self.election_timeout_s}), not {self.heartbeat_s}"
            )

    def _replication(self, place: int = 0, nodes: int = 1) -> ReplicationConfig:
        """Return the settings of replication for the node at ``place`` among ``nodes``. The nodes
        write their snapshots at different times."""
        notice_s = min(RaftConfig().commit_notice_s, self.heartbeat_s)
        raft = RaftConfig(
            election_timeout_s=self.election_timeout_s,
            heartbeat_s=self.heartbeat_s,
            commit_notice_s=notice_s,
        )
        quiesce_after_s = max(ReplicationConfig().quiesce_after_s, 2 * self.heartbeat_s)
        return ReplicationConfig(
            raft=raft,
            state_interval_bytes=self.snapshot_bytes,
            # No limit by batches: the settings are in bytes of the log, and with only one group per
            # node, applying the log again after a restart may take a while.
            state_batch_bytes=0,
            state_offset_bytes=self.snapshot_bytes * place // nodes,
            quiesce_after_s=quiesce_after_s,
        )

    def _log(self) -> LogConfig:
        return LogConfig(segment_bytes=self.snapshot_bytes)


_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_-]{0,63}")


def id_prefix(name: str) -> str:
    return f"{name}."


def name_of(node_id: NodeId) -> str:
    return node_id.rpartition(".")[0]


def check_peers(node: str, peers: Mapping[str, str]) -> None:
    """Raise ConfigError unless ``peers`` has valid names and addresses, and includes ``node``."""
    if not isinstance(peers, Mapping):
        raise ConfigError(f"peers must be a dict from name to HOST:PORT, not {peers!r}")
    if node not in peers:
        raise ConfigError(
            f"node must be one of the names in peers ({', '.join(sorted(peers))}), not {node!r}"
        )
    for name, address in peers.items():
        if not isinstance(name, str) or not _NAME.fullmatch(name):
            raise ConfigError(
                "a node name must have 1 to 64 letters, digits, '-' and '_', and begin with a "
                f"letter or digit, not {name!r}"
            )
        _, port = parse_address(f"the address of {name}", address)
        if len(peers) > 1:
            check_can_be_dialled(f"the address of {name}", address)
            if port == 0:
                raise ConfigError(f"the address of {name} must have a fixed port, not {address}")
    if len(set(peers.values())) != len(peers):
        raise ConfigError(f"each node in peers must have an address of its own, not {dict(peers)}")
