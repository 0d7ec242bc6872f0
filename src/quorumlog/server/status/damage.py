"""Judges the damage that the replicas of a group report: what an operator should do about it, and
which changes of the members it forbids; pure."""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from quorumlog._base.quoting import command_line
from quorumlog.errors import UnsafeChange
from quorumlog.replication.repair.damage import Outlook
from quorumlog.server.metadata.state import MetadataState, names_of
from quorumlog.server.status.reports.damage import DamagedRange, describe_all
from quorumlog.server.status.reports.replica_states import ReplicaState, ReplicaStates
from quorumlog.types import METADATA_GROUP, NodeId, RaftGroupId

ByNode = Mapping[NodeId, Sequence[DamagedRange]]

_LOST_METADATA: Final = (
    "Stop no node: one that has applied these batches replaces them by a snapshot within minutes. "
    "If the problem stays on a minority of the nodes, replace those. Otherwise restore a backup "
    "with `quorumlog cluster restore`."
)
_DELAYED: Final = (
    "A copy may exist, and the node keeps trying. Start the nodes that are down, free space on "
    "full disks, and check the object storage. If the disk fails, replace its node."
)


class Advice(NamedTuple):
    """What is wrong, and what to do."""

    message: str
    action: str


def name_of(metadata: MetadataState, group: RaftGroupId) -> str:
    partition = metadata.group(group)
    if partition is not None:
        return f"{metadata.topic_of(group).name}/{partition.partition}"
    return "the cluster's metadata" if group == METADATA_GROUP else f"group {group}"


def advice_on(metadata: MetadataState, group: RaftGroupId, damage: ByNode) -> Iterator[Advice]:
    """At most one for the batches without a known copy, and one for those whose repair waits."""
    name = name_of(metadata, group)
    if missing := without_copy(damage):
        where = f" on {names_of(metadata, sorted(damage))}" if group == METADATA_GROUP else ""
        what, silent = describe_all(missing), names_of(metadata, silent_in(missing))
        way_out = _way_out(metadata, group, missing)
        if silent:
            yield Advice(
                f"{name}{where} cannot read {what}, and the replicas that may have a copy do not "
                f"answer: {silent}",
                f"Start {silent}, and the repair continues. Only if that is impossible: {way_out}",
            )
        else:
            yield Advice(f"{name}{where} has no intact copy of {what}", way_out)
    delayed = {node: ranges for node, found in damage.items() if (ranges := _delayed(found))}
    if delayed:
        ranges = [each for found in delayed.values() for each in found]
        yield Advice(
            f"{name} on {names_of(metadata, sorted(delayed))} cannot read {describe_all(ranges)}, "
            f"and the repair waits: {ranges[0].obstacle}",
            _DELAYED,
        )


def without_copy(damage: ByNode) -> list[DamagedRange]:
    """The batches of which no replica that answers has a copy. They may be listed repeatedly."""
    ranges = (each for _, found in sorted(damage.items()) for each in found)
    return [each for each in ranges if each.outlook is not Outlook.DELAYED]


def silent_in(ranges: Iterable[DamagedRange]) -> list[NodeId]:
    return sorted({node for each in ranges for node in each.silent})


def _delayed(ranges: Iterable[DamagedRange]) -> list[DamagedRange]:
    return [each for each in ranges if each.outlook is Outlook.DELAYED]


def _way_out(metadata: MetadataState, group: RaftGroupId, missing: Sequence[DamagedRange]) -> str:
    if advice := missing[0].offline_advice:
        return f"{advice}."
    partition = metadata.group(group)
    if partition is None:
        return _LOST_METADATA
    topic, number = metadata.topic_of(group).name, str(partition.partition)
    command = command_line("quorumlog cluster accept-loss {} {}", topic, number)
    return (
        f"Run `{command}`, which shows what is lost. With --yes, it gives up just that, and keeps "
        "all later records."
    )


def check_keeps_copy(
    metadata: MetadataState,
    states: ReplicaStates,
    group: RaftGroupId,
    present: Collection[NodeId],
    target: Collection[NodeId],
) -> None:
    """Raise UnsafeChange if ``group`` has damage, and would give up replicas without keeping one
    that is known to be whole. A new replica does not count, because it has yet to copy the log."""
    damage = states.damage.get(group)
    if not damage or set(present) <= set(target):
        return
    kept = (node for node in present if node in target and node not in damage)
    if any(each.state is ReplicaState.IN_SYNC for each in states.replicas_of(group, kept)):
        return
    what = describe_all([each for found in damage.values() for each in found])
    raise UnsafeChange(
        f"{name_of(metadata, group)} would keep no replica that is known to be intact "
        f"({names_of(metadata, sorted(damage))} cannot read {what}): first follow the advice of "
        "`quorumlog cluster status` on these batches"
    )
