"""Sizes and rates in the responses of ``Admin``."""

from collections.abc import Mapping

from quorumlog.broker.metadata.model import Topic
from quorumlog.broker.reports.usage import (
    INTERVAL_S,
    WIDTH,
    Series,
    Usage,
    largest_replicas,
    rates_of_topic,
)
from quorumlog.protocol._pb import quorumlog_pb2
from quorumlog.types import NodeId


def fill_node_usage(node: quorumlog_pb2.Node, usage: Usage) -> None:
    node.stored_bytes = sum(usage.sizes.values())
    if usage.space is not None:
        node.disk_bytes, node.free_bytes = usage.space.total_bytes, usage.space.free_bytes
    _fill_rates(node.rates, usage.rates)


class TopicUsage:
    def __init__(self, reports: Mapping[NodeId, Usage], intervals: int) -> None:
        """``intervals`` is the number of rates that a topic gets at most."""
        self._reports = reports.values()
        self._sizes = largest_replicas(self._reports)
        self._uploaded = {k: v for each in self._reports for k, v in each.uploaded.items()}
        self._intervals = intervals

    def fill(self, message: quorumlog_pb2.Topic, topic: Topic) -> None:
        """Sets nothing unless each partition was reported."""
        groups = [each.group for each in topic.partitions]
        if all(group in self._sizes for group in groups):
            message.size_bytes = sum(self._sizes[group] for group in groups)
            message.object_bytes = sum(self._uploaded.get(group, 0) for group in groups)
            _fill_rates(message.rates, rates_of_topic(self._reports, groups[0], self._intervals))


def _fill_rates(rates: quorumlog_pb2.Rates, series: Series) -> None:
    if series:
        rates.interval_s = INTERVAL_S
        fields = rates.records_in, rates.bytes_in, rates.records_out, rates.bytes_out
        for at, field in enumerate(fields):
            field.extend(series[at::WIDTH])
