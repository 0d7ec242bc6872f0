"""Cluster membership by gossip: SWIM in memberlist's wire protocol, with Serf's layer above it.

``core`` contains the protocol without input and output, ``wire`` encodes and decodes messages, and
``gossip`` connects both to sockets and timers. Gossip only reports which members run. Raft decides
which nodes vote.

Programs that need only the list of members start with ``Gossip.start``.
"""

from quorumlog._base.ports import Member, MemberState
from quorumlog.discovery.config import GossipConfig
from quorumlog.discovery.gossip import Gossip
from quorumlog.discovery.keyring import GossipKeys
from quorumlog.discovery.member_events import MemberEvent, MemberEventKind
from quorumlog.discovery.resolver import Resolver

__all__ = [
    "Gossip",
    "GossipConfig",
    "GossipKeys",
    "Member",
    "MemberEvent",
    "MemberEventKind",
    "MemberState",
    "Resolver",
]
