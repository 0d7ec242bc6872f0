"""Shows the workers of a machine as one node in ``Admin.Status``."""

from collections.abc import Iterable, Mapping, Sequence
from itertools import zip_longest
from typing import Final

from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.protocol.workers import SEPARATOR, machine_of, number_of
from quorumlog.types import NodeId

_SUMS: Final = ("leads", "replicas", "lag_records", "lag_bytes")
_OPTIONAL_SUMS: Final = ("replicas_in_sync", "stored_bytes")
_RATES: Final = ("records_in", "bytes_in", "records_out", "bytes_out")

_SHARED_PROBLEMS: Final = frozenset(
    {
        *("DiskFull", "DiskHangs", "DiskFillsUp", "SlowDisk", "ClocksDisagree", "NodeNotReady"),
        *("CertificateExpires", "CertificatesNotReloaded", "FrequentElections"),
    }
)
"""The workers of a machine find these together."""


def by_machine(nodes: Iterable[pb.Node]) -> list[pb.Node]:
    """``nodes`` has each worker. Those that were removed from a machine are left out."""
    machines: dict[NodeId, list[pb.Node]] = {}
    for node in nodes:
        if node.standing != "removed" or node.id == machine_of(node.id):
            machines.setdefault(machine_of(node.id), []).append(node)
    return [each[0] if len(each) == 1 else _merged(each) for each in machines.values()]


def _merged(workers: list[pb.Node]) -> pb.Node:
    workers.sort(key=lambda each: number_of(each.id))
    node = pb.Node()
    node.CopyFrom(workers[0])
    for name in _SUMS:
        setattr(node, name, sum(getattr(each, name) for each in workers))
    for name in _OPTIONAL_SUMS:
        if any(each.HasField(name) for each in workers):
            setattr(node, name, sum(getattr(each, name) for each in workers))
    if rates := [each.rates for each in workers if each.rates.interval_s]:
        node.rates.CopyFrom(_sum_of(rates))
    node.unreachable = next((each.unreachable for each in workers if each.unreachable), "")
    node.workers.extend(workers)
    node.workers[0].name += f"{SEPARATOR}0"
    return node


def _sum_of(rates: Sequence[pb.Rates]) -> pb.Rates:
    total = pb.Rates(interval_s=rates[0].interval_s)
    for name in _RATES:
        # From the newest on, because a worker that was restarted has fewer.
        columns = zip_longest(*(reversed(getattr(each, name)) for each in rates), fillvalue=0)
        getattr(total, name).extend(reversed([sum(each) for each in columns]))
    return total


def without_repetitions(reports: Mapping[NodeId, Sequence[pb.Problem]]) -> list[pb.Problem]:
    """The problems of all workers. Only the first one of a machine reports a shared problem."""
    reporter: dict[tuple[NodeId, str], NodeId] = {}
    return [
        each
        for node, problems in sorted(reports.items())
        for each in problems
        if each.name not in _SHARED_PROBLEMS
        or reporter.setdefault((machine_of(node), each.name), node) == node
    ]
