"""Encodes and decodes messages between nodes: identities, led groups, replica states and
replacements."""

from collections.abc import Iterable, Mapping
from itertools import chain
from typing import Final

from quorumlog.broker.peer_calls import Introduction, Unreachable
from quorumlog.broker.reports.bucket import BucketFault, BucketReport
from quorumlog.broker.reports.led_groups import LedGroup
from quorumlog.broker.reports.replacements import Replacement, Stage
from quorumlog.broker.reports.replica_states import (
    GroupView,
    Led,
    NodeReport,
    ReplicaState,
    ReplicaView,
)
from quorumlog.broker.reports.usage import Usage
from quorumlog.errors import ProtocolError
from quorumlog.ports import Space
from quorumlog.protocol._pb import peer_pb2
from quorumlog.types import NodeId, RaftGroupId


def introduction_message(own: Introduction) -> peer_pb2.Introduction:
    """Encode for another node."""
    message = peer_pb2.Introduction(
        node_id=own.node, cluster_id=own.cluster_id, address=own.address, more_tags=own.more_tags
    )
    if own.unreachable is not None:
        nodes = [
            peer_pb2.UnreachableNodes.Node(node_id=node, address=found.address, reason=found.reason)
            for node, found in own.unreachable.items()
        ]
        message.unreachable.CopyFrom(peer_pb2.UnreachableNodes(nodes=nodes))
    return message


def introduction_of(message: peer_pb2.Introduction) -> Introduction:
    """Decode from another node."""
    unreachable = None
    if message.HasField("unreachable"):
        unreachable = {
            NodeId(each.node_id): Unreachable(each.address, each.reason)
            for each in message.unreachable.nodes
        }
    node, more_tags = NodeId(message.node_id), dict(message.more_tags)
    return Introduction(node, message.cluster_id, message.address, unreachable, more_tags)


MAX_REASON_CHARACTERS: Final = 500

_STATES: Final = {state.value: state for state in ReplicaState}
_BUCKET_FAULTS: Final = {fault.value: fault for fault in BucketFault}


def led_groups_reply(led: Mapping[RaftGroupId, LedGroup]) -> peer_pb2.LedGroupsReply:
    """Encode for another node."""
    return peer_pb2.LedGroupsReply(
        groups=[
            peer_pb2.LedGroupsReply.Group(
                group=group,
                term=seen.term,
                voters=seen.voters,
                outgoing=seen.outgoing,
                silent=sorted(seen.silent),
            )
            for group, seen in led.items()
        ]
    )


def led_groups_of(reply: peer_pb2.LedGroupsReply) -> dict[RaftGroupId, LedGroup]:
    """Decode from another node."""
    return {
        RaftGroupId(each.group): LedGroup(
            each.term,
            tuple(NodeId(node) for node in each.voters),
            tuple(NodeId(node) for node in each.outgoing),
            frozenset(NodeId(node) for node in each.silent),
        )
        for each in reply.groups
    }


def replica_states_reply(report: NodeReport) -> peer_pb2.ReplicaStatesReply:
    """Encode for another node."""
    return peer_pb2.ReplicaStatesReply(
        led=[
            peer_pb2.ReplicaStatesReply.Led(
                groups=led.groups,
                terms=led.terms,
                voters=led.view.voters,
                outgoing=led.view.outgoing,
                replicas=[
                    peer_pb2.ReplicaStatesReply.Replica(
                        node=each.node,
                        state=each.state,
                        lag_records=each.lag_records,
                        lag_bytes=each.lag_bytes,
                    )
                    for each in led.view.replicas
                ],
            )
            for led in report.led
        ],
        closed=[
            peer_pb2.ReplicaStatesReply.Closed(group=group, reason=reason[:MAX_REASON_CHARACTERS])
            for group, reason in report.closed.items()
        ],
        clock=report.clock,
    )


def usage_reply(usage: Usage) -> peer_pb2.UsageReply:
    space = usage.space or Space(0, 0)
    return peer_pb2.UsageReply(
        groups=usage.sizes.keys(),
        sizes=usage.sizes.values(),
        total_bytes=space.total_bytes,
        free_bytes=space.free_bytes,
        is_disk_full=usage.is_disk_full,
        rates=usage.rates,
        topics=usage.topic_rates.keys(),
        topic_rates=chain.from_iterable(usage.topic_rates.values()),
        uploaded={int(group): size_bytes for group, size_bytes in usage.uploaded.items()},
        index_sizes={int(group): size_bytes for group, size_bytes in usage.index_sizes.items()},
        bucket=None if usage.bucket is None else _bucket_message(usage.bucket),
    )


def usage_of(reply: peer_pb2.UsageReply) -> Usage:
    space = Space(reply.total_bytes, reply.free_bytes) if reply.total_bytes else None
    sizes = dict(zip(map(RaftGroupId, reply.groups), reply.sizes, strict=False))
    rates, length = reply.topic_rates, len(reply.topic_rates) // max(len(reply.topics), 1)
    of_topics = {
        RaftGroupId(topic): rates[number * length : (number + 1) * length]
        for number, topic in enumerate(reply.topics)
    }
    uploaded = {RaftGroupId(group): size_bytes for group, size_bytes in reply.uploaded.items()}
    index_sizes = {
        RaftGroupId(group): size_bytes for group, size_bytes in reply.index_sizes.items()
    }
    bucket = _bucket_report_of(reply.bucket) if reply.HasField("bucket") else None
    return Usage(
        sizes,
        space,
        reply.rates[:],
        of_topics,
        uploaded,
        index_sizes,
        is_disk_full=reply.is_disk_full,
        bucket=bucket,
    )


def _bucket_message(report: BucketReport) -> peer_pb2.BucketReport:
    return peer_pb2.BucketReport(
        token=report.token,
        fault=report.fault or "",
        reason=report.reason,
        is_announced=report.is_announced,
        is_confirmed=report.is_confirmed,
        keys=report.keys,
        kept={int(group): version for group, version in report.kept.items()},
        known_groups=report.known_groups,
        newest_objects=report.newest_objects,
        found_processes=report.found_processes,
    )


def _bucket_report_of(message: peer_pb2.BucketReport) -> BucketReport:
    fault = None
    if message.fault:
        # A fault that a later release has added is a fault too.
        fault = _BUCKET_FAULTS.get(message.fault, BucketFault.OTHER_BUCKET)
    return BucketReport(
        token=message.token,
        fault=fault,
        reason=message.reason[:MAX_REASON_CHARACTERS],
        is_announced=message.is_announced,
        is_confirmed=message.is_confirmed,
        keys=dict(message.keys),
        kept={RaftGroupId(group): version for group, version in message.kept.items()},
        known_groups=[RaftGroupId(group) for group in message.known_groups],
        newest_objects=dict(message.newest_objects),
        found_processes=dict(message.found_processes),
    )


def node_report_of(node: NodeId, reply: peer_pb2.ReplicaStatesReply) -> NodeReport:
    """Decode the report of ``node``."""
    return NodeReport(
        [
            Led(
                [RaftGroupId(group) for group in led.groups],
                led.terms,
                GroupView(
                    node,
                    tuple(NodeId(voter) for voter in led.voters),
                    tuple(NodeId(voter) for voter in led.outgoing),
                    tuple(
                        ReplicaView(
                            NodeId(each.node),
                            _STATES.get(each.state, ReplicaState.UNKNOWN),
                            each.lag_records,
                            each.lag_bytes,
                        )
                        for each in led.replicas
                    ),
                ),
            )
            for led in reply.led
            if len(led.groups) == len(led.terms)
        ],
        {RaftGroupId(each.group): each.reason for each in reply.closed},
        reply.clock,
    )


def replacements_reply(found: Iterable[Replacement]) -> peer_pb2.ReplacementsReply:
    """Encode for another node."""
    return peer_pb2.ReplacementsReply(
        replacements=[
            peer_pb2.ReplacementsReply.Replacement(
                node=each.node,
                stage=each.stage,
                silent_s=each.silent_s,
                remaining_s=each.remaining_s,
                partitions=each.partitions,
                reason=each.reason,
            )
            for each in found
        ]
    )


def replacements_of(reply: peer_pb2.ReplacementsReply) -> tuple[Replacement, ...]:
    """Decode from another node. Raises ProtocolError if a stage is unknown to this release."""
    try:
        return tuple(
            Replacement(
                NodeId(each.node),
                Stage(each.stage),
                each.silent_s,
                each.remaining_s,
                each.partitions,
                each.reason,
            )
            for each in reply.replacements
        )
    except ValueError as error:
        raise ProtocolError(f"a replacement that this release does not know: {error}") from error
