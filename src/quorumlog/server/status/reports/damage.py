"""The batches that the replicas of a node cannot read, and have not been able to repair.

The node of a replica reports them, so they are known also while the group has no leader.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from itertools import islice
from typing import Final

from quorumlog.log.format.batch import TRANSACTIONAL, BatchHeader, Kind
from quorumlog.protocol._pb import peer_pb2
from quorumlog.replication.host import GroupHost
from quorumlog.replication.repair.damage import Outlook, describe
from quorumlog.server.status.reports.bucket import MAX_REASON_CHARACTERS
from quorumlog.types import NodeId, RaftGroupId

MAX_RANGES: Final = 200
"""In the report of one replica."""
_MAX_IN_REPORT: Final = 5000
"""Ranges in the report of one node. Its groups share them."""
_MAX_NAMED: Final = 10


class Content(StrEnum):
    """What damaged batches contain, as far as their headers tell."""

    RECORDS = "records"
    TRANSACTION = "transaction"
    """Records of a Kafka transaction."""
    COMMANDS = "commands"
    RAFT = "raft"
    """An election, a change of the members, or a gap."""
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True)
class DamagedRange:
    """Consecutive batches. See :class:`~quorumlog.replication.repair.damage.Damage`.

    Attributes:
        offline_advice: the way out, if it is a repair of the stopped node.
    """

    indexes: range
    offsets: range
    outlook: Outlook
    content: Content
    silent: tuple[NodeId, ...] = ()
    obstacle: str = ""
    offline_advice: str = ""


DamageReport = Mapping[RaftGroupId, Sequence[DamagedRange]]


def damage_here(host: GroupHost, groups: Sequence[RaftGroupId]) -> DamageReport:
    """The damage in this node's open replicas of ``groups``; without ``groups``, in all."""
    wanted = set(groups or host.replicas) & host.replicas.keys()
    damaged = {group: found for group, found in host.repairs.damage().items() if group in wanted}
    limit = max(1, min(MAX_RANGES, _MAX_IN_REPORT // max(len(damaged), 1)))
    report = {}
    for group, found in islice(damaged.items(), _MAX_IN_REPORT):
        is_offline = host.repairs.needs_offline_repair(host.replicas[group])
        advice = host.only_copy_advice if is_offline else ""
        report[group] = merged(
            DamagedRange(
                each.indexes,
                each.offsets,
                each.outlook,
                _content_of(each.header),
                each.silent,
                each.obstacle[:MAX_REASON_CHARACTERS],
                advice,
            )
            for each in found
        )[:limit]
    return report


def _content_of(header: BatchHeader | None) -> Content:
    if header is None:
        return Content.UNKNOWN
    if header.kind is Kind.RECORDS:
        return Content.TRANSACTION if header.flags & TRANSACTIONAL else Content.RECORDS
    return Content.COMMANDS if header.kind is Kind.COMMAND else Content.RAFT


def merged(ranges: Iterable[DamagedRange]) -> list[DamagedRange]:
    """``ranges`` in order, with one in the place of those that touch and are otherwise equal."""
    result: list[DamagedRange] = []
    for each in sorted(ranges, key=lambda each: each.indexes.start):
        last = result[-1] if result else None
        if last is None or each.indexes.start > last.indexes.stop or not _is_alike(last, each):
            result.append(each)
            continue
        result[-1] = replace(
            last,
            indexes=range(last.indexes.start, max(last.indexes.stop, each.indexes.stop)),
            offsets=range(last.offsets.start, max(last.offsets.stop, each.offsets.stop)),
        )
    return result


def _is_alike(one: DamagedRange, other: DamagedRange) -> bool:
    return replace(other, indexes=one.indexes, offsets=one.offsets) == one


def union(ranges: Iterable[range]) -> list[range]:
    """The same numbers, in order and in as few ranges as possible."""
    result: list[range] = []
    for each in sorted(filter(None, ranges), key=lambda each: each.start):
        if result and each.start <= result[-1].stop:
            result[-1] = range(result[-1].start, max(result[-1].stop, each.stop))
        else:
            result.append(each)
    return result


def describe_all(ranges: Sequence[DamagedRange]) -> str:
    """Name the batches for a person. Several replicas may have reported the same ones."""
    offsets = union(each.offsets for each in ranges)
    without_records = [each for each in ranges if not each.offsets]
    parts = []
    if len(offsets) == 1:
        parts.append(describe(range(0), offsets[0]))
    elif offsets:
        parts.append(f"the records at offsets {_listed([_span(each) for each in offsets])}")
    if without_records:
        count = sum(map(len, union(each.indexes for each in without_records)))
        places = sorted({each.offsets.start for each in without_records})
        batches = "a batch" if count == 1 else f"{count:,} batches"
        parts.append(f"{batches} without records before offset {_listed(list(map(str, places)))}")
    return " and ".join(parts)


def _span(offsets: range) -> str:
    last = offsets.stop - 1
    return str(last) if offsets.start == last else f"{offsets.start} to {last}"


def _listed(texts: Sequence[str]) -> str:
    more = len(texts) - _MAX_NAMED
    return ", ".join(texts[:_MAX_NAMED]) + (f" and {more:,} more places" if more > 0 else "")


def damage_messages(report: DamageReport) -> list[peer_pb2.ReplicaStatesReply.Damage]:
    """Encode for another node."""
    return [
        peer_pb2.ReplicaStatesReply.Damage(
            group=group,
            first_index=each.indexes.start,
            next_index=each.indexes.stop,
            first_offset=each.offsets.start,
            next_offset=each.offsets.stop,
            outlook=each.outlook.value,
            content=each.content,
            silent=each.silent,
            obstacle=each.obstacle,
            offline_advice=each.offline_advice,
        )
        for group, ranges in report.items()
        for each in ranges
    ]


def damage_of(messages: Iterable[peer_pb2.ReplicaStatesReply.Damage]) -> DamageReport:
    """Decode from another node. A later release may report values that this one does not know."""
    outlooks = {each.value: each for each in Outlook}
    contents = {each.value: each for each in Content}
    report: dict[RaftGroupId, list[DamagedRange]] = {}
    for entry in messages:
        report.setdefault(RaftGroupId(entry.group), []).append(
            DamagedRange(
                range(entry.first_index, entry.next_index),
                range(entry.first_offset, entry.next_offset),
                outlooks.get(entry.outlook, Outlook.DELAYED),
                contents.get(entry.content, Content.UNKNOWN),
                tuple(map(NodeId, entry.silent)),
                entry.obstacle,
                entry.offline_advice,
            )
        )
    return report
