"""Puts sizes and rates into the responses of ``Admin``, for the command line and the console.

The figures come from the ``Usage`` reports of the nodes (``status/reports/usage.py``).
``api/admin_service.py`` collects the reports for a request, and then calls this module. The reports
name each partition by its Raft group, and count traffic in *intervals* of ``INTERVAL_S`` seconds.
The size of a partition is that of its largest replica, and not the sum of its replicas.
"""

from collections.abc import Mapping

from quorumlog.protocol._pb import quorumlog_pb2
from quorumlog.server.metadata.model import Topic
from quorumlog.server.status.reports.usage import (
    INTERVAL_S,
    WIDTH,
    Series,
    Usage,
    largest_replicas,
    rates_of_topic,
)
from quorumlog.types import NodeId


def fill_node_usage(node: quorumlog_pb2.Node, usage: Usage) -> None:
    node.stored_bytes = sum(usage.sizes.values())
    if usage.space is not None:
        node.disk_bytes = usage.space.total_bytes
        node.free_bytes = usage.space.free_bytes
    _fill_rates(node.rates, usage.rates)


class TopicUsage:
    """The sizes and rates of all topics, combined from the reports of the nodes."""

    def __init__(self, reports: Mapping[NodeId, Usage], intervals: int) -> None:
        """Each topic gets the rates of at most the newest ``intervals`` intervals."""
        self._reports = reports.values()
        self._sizes = largest_replicas(self._reports)
        self._uploaded = {
            group: size_bytes
            for report in self._reports
            for group, size_bytes in report.uploaded.items()
        }
        """The bytes that each partition has in object storage."""
        self._intervals = intervals

    def fill(self, message: quorumlog_pb2.Topic, topic: Topic) -> None:
        """Set the size and the rates in ``message``. If no node has reported one of the partitions,
        nothing is set, because the sums would be too low."""
        groups = [partition.group for partition in topic.partitions]
        if all(group in self._sizes for group in groups):
            message.size_bytes = sum(self._sizes[group] for group in groups)
            message.object_bytes = sum(self._uploaded.get(group, 0) for group in groups)
            # The reports name a topic by the Raft group of its first partition.
            _fill_rates(message.rates, rates_of_topic(self._reports, groups[0], self._intervals))


def _fill_rates(rates: quorumlog_pb2.Rates, series: Series) -> None:
    """Split ``series``, which has ``WIDTH`` numbers for each interval, into one list per field."""
    if series:
        rates.interval_s = INTERVAL_S
        fields = rates.records_in, rates.bytes_in, rates.records_out, rates.bytes_out
        for index, field in enumerate(fields):
            field.extend(series[index::WIDTH])
