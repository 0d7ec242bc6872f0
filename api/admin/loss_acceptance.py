"""The call ``AcceptLoss``: converts between its messages and the plan."""

from quorumlog._base.runtime.tasks import shielded
from quorumlog.errors import InvalidArgument
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.protocol.wire_errors import clip
from quorumlog.replication.repair.damage import Outlook
from quorumlog.server.admin.loss_acceptance import LossAcceptance, LossPlan
from quorumlog.server.broker.roles.admin import AdminBroker
from quorumlog.server.metadata.state import MetadataState, names_of
from quorumlog.server.status.reports.damage import MAX_RANGES, describe_all


async def accept_loss(broker: AdminBroker, request: pb.AcceptLossRequest) -> pb.AcceptLossResponse:
    if len(request.confirmed) > MAX_RANGES:
        raise InvalidArgument(
            f"a call can confirm at most {MAX_RANGES} ranges, not {len(request.confirmed)}"
        )
    acceptance = LossAcceptance(broker, request.topic, request.partition)
    if not request.confirmed:
        return _response(broker.metadata, await acceptance.plan())
    if request.group != broker.metadata.partition(request.topic, request.partition).group:
        raise InvalidArgument(
            f"the confirmed batches are not of the present {request.topic}/{request.partition}: "
            "get a new plan"
        )
    confirmed = [range(each.first_index, each.next_index) for each in request.confirmed]
    # The caller may give up, but the replicas should all get the request.
    return _response(broker.metadata, await shielded(acceptance.accept(confirmed)))


def _response(metadata: MetadataState, plan: LossPlan) -> pb.AcceptLossResponse:
    response = pb.AcceptLossResponse(
        group=plan.partition.group,
        is_table=plan.topic.config.table,
        sets_loss_guard=plan.sets_loss_guard,
    )
    for each in plan.lost[:MAX_RANGES]:
        response.lost.add(
            first_index=each.indexes.start,
            next_index=each.indexes.stop,
            first_offset=each.offsets.start,
            next_offset=each.offsets.stop,
            content=each.content,
        )
    for node, reason in sorted(plan.unasked.items()):
        response.unanswered.add(name=names_of(metadata, [node]), reason=clip(reason))
    obstacles = dict(plan.failures)
    for node, ranges in plan.damage.items():
        if delayed := [each for each in ranges if each.outlook is Outlook.DELAYED]:
            obstacles[node] = f"the repair of {describe_all(delayed)} waits: {delayed[0].obstacle}"
        response.offline_advice = response.offline_advice or ranges[0].offline_advice
    for node, reason in sorted(obstacles.items()):
        response.obstacles.add(name=names_of(metadata, [node]), reason=clip(reason))
    return response
