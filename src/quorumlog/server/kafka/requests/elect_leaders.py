"""ElectLeaders: gives partitions back to their preferred leaders, which are their first replicas.

``kafka-leader-election`` sends it. The cluster does the same by itself after a while. Each election
is the native call ``transfer_leadership``, with the caller's permissions.

An *unclean* election would make a leader of a replica that may lack committed records. That is
never done here, so it fails for a partition without a leader.
"""

from typing import Final

from quorumlog.errors import InvalidArgument, QuorumlogError, Unavailable
from quorumlog.server.kafka.assignments import NamedPartition, begin_cluster_change, find_partition
from quorumlog.server.kafka.call import CHECKED, Api, Call
from quorumlog.server.kafka.errors import Refusal
from quorumlog.server.kafka.topic_changes import Outcome, change_each, outcome_of
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.server.kafka.wire.messages.elect_leaders import (
    ElectLeadersRequest,
    ElectLeadersResponse,
    PartitionResult,
    ReplicaElectionResult,
)
from quorumlog.server.metadata.model import PartitionInfo
from quorumlog.server.status.reports.replica_states import ReplicaStates

_PREFERRED: Final = 0
_UNCLEAN: Final = 1


async def _handle(call: Call, request: ElectLeadersRequest) -> ElectLeadersResponse:
    asked = [
        NamedPartition(topic.topic, number)
        for topic in request.topic_partitions or ()
        for number in topic.partitions
    ]
    try:
        await begin_cluster_change(call)
        if request.election_type not in (_PREFERRED, _UNCLEAN):
            raise Refusal(
                Code.INVALID_REQUEST,
                f"the election type must be 0 or 1, not {request.election_type}",
            )
    except QuorumlogError as error:
        outcome = outcome_of(call, error)
        # Version 0 has error codes only for partitions.
        return _response([(named, outcome) for named in asked], outcome.code)
    states = await call.node.broker.replica_states()
    if request.topic_partitions is None:
        asked = _all_that_need_one(call, states, request.election_type)
    outcomes = await change_each(
        call,
        list(dict.fromkeys(asked)),
        lambda named: named,
        lambda named: _elect(call, named, states, request.election_type),
        request.timeout_ms,
    )
    return _response(outcomes)


def _all_that_need_one(call: Call, states: ReplicaStates, kind: int) -> list[NamedPartition]:
    """A request for all partitions gets no result for those that need no election."""
    return [
        NamedPartition(topic.name, partition.partition)
        for topic in call.node.broker.metadata.topics()
        if not topic.config.table
        for partition in topic.partitions
        if _needs_election(partition, states, kind)
    ]


def _needs_election(partition: PartitionInfo, states: ReplicaStates, kind: int) -> bool:
    view = states.view(partition.group)
    return view is None or (kind == _PREFERRED and view.leader != partition.target[0])


async def _elect(call: Call, named: NamedPartition, states: ReplicaStates, kind: int) -> None:
    partition = find_partition(call, named)
    if not _needs_election(partition, states, kind):
        raise Refusal(Code.ELECTION_NOT_NEEDED, "the partition needs no election")
    if kind == _UNCLEAN:
        raise Refusal(
            Code.ELIGIBLE_LEADERS_NOT_AVAILABLE,
            "only a majority of the replicas can elect a leader: start their nodes",
        )
    view, preferred = states.view(partition.group), partition.target[0]
    if view is None or preferred not in view.in_sync or preferred not in partition.replicas:
        raise _not_available("the preferred leader is not in sync: try again when it has caught up")
    if not call.node.broker.metadata.may_lead(preferred):
        raise _not_available("the preferred leader is drained, or is being removed")
    try:
        await call.client.transfer_leadership(named.topic, named.number, preferred)
    except (InvalidArgument, Unavailable) as error:
        raise _not_available(str(error)) from error


def _not_available(message: str) -> Refusal:
    return Refusal(Code.PREFERRED_LEADER_NOT_AVAILABLE, message)


def _response(
    outcomes: list[tuple[NamedPartition, Outcome]], error_code: Code = Code.NONE
) -> ElectLeadersResponse:
    by_topic: dict[str, ReplicaElectionResult] = {}
    for named, (code, message) in outcomes:
        result = by_topic.setdefault(named.topic, ReplicaElectionResult(topic=named.topic))
        result.partition_result.append(
            PartitionResult(partition_id=named.number, error_code=code, error_message=message)
        )
    return ElectLeadersResponse(
        error_code=error_code, replica_election_results=list(by_topic.values())
    )


API: Final = Api(ElectLeadersRequest, CHECKED, _handle)
