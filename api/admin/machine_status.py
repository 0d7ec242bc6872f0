"""Shows the workers of a machine as one node in ``Admin.Status``.

Inside the cluster, each worker of a node is a node with its own id (``protocol/workers.py``).
Operators think of one node on one machine, so the status adds up the figures of its workers, and
lists them under it.

Worker 0 has the id of the machine. ``admin_service.py`` calls this module on the node that answers
the request, after that node has collected the figures and the problems of all workers.
"""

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
"""The problems that all workers of a machine find at once, so that one report is enough."""


def by_machine(nodes: Iterable[pb.Node]) -> list[pb.Node]:
    """Merge ``nodes``, which has an entry for each worker, into one entry for each machine. Workers
    that were removed from a machine are left out, except worker 0: a removed machine is shown."""
    machines: dict[NodeId, list[pb.Node]] = {}
    for node in nodes:
        if node.standing != "removed" or node.id == machine_of(node.id):
            machines.setdefault(machine_of(node.id), []).append(node)
    return [workers[0] if len(workers) == 1 else _merged(workers) for workers in machines.values()]


def _merged(workers: list[pb.Node]) -> pb.Node:
    """Return the entry of worker 0, with the sums over all ``workers``."""
    workers.sort(key=lambda worker: number_of(worker.id))
    node = pb.Node()
    node.CopyFrom(workers[0])
    for name in _SUMS:
        setattr(node, name, sum(getattr(worker, name) for worker in workers))
    for name in _OPTIONAL_SUMS:
        if any(worker.HasField(name) for worker in workers):
            setattr(node, name, sum(getattr(worker, name) for worker in workers))
    node.ClearField("verified_ms")
    if all(worker.HasField("verified_ms") for worker in workers):
        node.verified_ms = min(worker.verified_ms for worker in workers)
    rates = [worker.rates for worker in workers if worker.rates.interval_s]
    if rates:
        node.rates.CopyFrom(_sum_of(rates))
    node.unreachable = next((worker.unreachable for worker in workers if worker.unreachable), "")
    node.workers.extend(workers)
    # Worker 0 has the name of the machine. In the list, it looks like the others.
    node.workers[0].name += f"{SEPARATOR}0"
    return node


def _sum_of(rates: Sequence[pb.Rates]) -> pb.Rates:
    """Add up the traffic of the workers. Each series has one number per interval, oldest first."""
    total = pb.Rates(interval_s=rates[0].interval_s)
    for name in _RATES:
        # From the newest on, because a worker that was restarted has fewer.
        columns = zip_longest(*(reversed(getattr(series, name)) for series in rates), fillvalue=0)
        getattr(total, name).extend(reversed([sum(column) for column in columns]))
    return total


def without_repetitions(reports: Mapping[NodeId, Sequence[pb.Problem]]) -> list[pb.Problem]:
    """The problems of all workers. Only the first one of a machine reports a shared problem."""
    reporter: dict[tuple[NodeId, str], NodeId] = {}
    kept = []
    for node, problems in sorted(reports.items()):
        for problem in problems:
            if problem.name in _SHARED_PROBLEMS:
                first_reporter = reporter.setdefault((machine_of(node), problem.name), node)
                if first_reporter != node:
                    continue
            kept.append(problem)
    return kept
