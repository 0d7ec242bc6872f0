"""Prints sizes, rates and consumers for ``cluster status``, ``topic list`` and ``topic describe``.

A node reports a rate as a series: one value for each of the last intervals, the newest last. A
table shows the newest value in a *cell*. ``topic describe`` also draws the whole series as a
*sparkline*, a row of characters whose heights are the values.
"""

import math
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from quorumlog.cli.output import byte_size, print_table

if TYPE_CHECKING:
    from quorumlog.client.models import RatesInfo, TopicInfo
    from quorumlog.client.reports.topic_consumers import TopicConsumers

RATE_HEADERS: Final = "IN/S", "OUT/S"

_BLOCKS: Final = "▁▂▃▄▅▆▇█"
_ASCII_BLOCKS: Final = "_.-=+*#@"
_KINDS: Final = {"consumer": "consumer group", "queue": "queue", "checkpoint": "checkpoint"}


def rate_cells(rates: "RatesInfo | None") -> tuple[str | None, str | None]:
    """Return the newest records and bytes per second, in and out. A table prints None as "-"."""
    if rates is None:
        return None, None
    return (
        _cell(rates.records_in[-1], rates.bytes_in[-1]),
        _cell(rates.records_out[-1], rates.bytes_out[-1]),
    )


def size_cell(size_bytes: int, object_bytes: int | None) -> str:
    """Return the size of a topic on disk, and in the bucket if it has records there."""
    in_bucket = f" + {byte_size(object_bytes)} in bucket" if object_bytes else ""
    return byte_size(size_bytes) + in_bucket


def _cell(records: float, size_bytes: float) -> str:
    return f"{_count(records)} ({_size(size_bytes)})" if records or size_bytes else "0"


def _count(records: float) -> str:
    return f"{records:,.0f}" if records >= 10 else f"{records:g}"


def print_usage(topic: "TopicInfo") -> None:
    """Print the size of a topic, and the table of its rates."""
    if topic.size_bytes is not None:
        print(f"\none replica of all partitions takes {byte_size(topic.size_bytes)}")
    if topic.object_bytes:
        print(f"object storage has {byte_size(topic.object_bytes)} more")
    if (rates := topic.rates) is None:
        return
    rows = [
        [name, shown(series[-1]), shown(max(series)), _sparkline(series)]
        for name, series, shown in (
            ("records in", rates.records_in, _count),
            ("bytes in", rates.bytes_in, _size),
            ("records out", rates.records_out, _count),
            ("bytes out", rates.bytes_out, _size),
        )
    ]
    print_table(
        ["PER SECOND", "NOW", "PEAK", f"LAST {rates.interval_s * len(rates.bytes_in)} S"], rows
    )


def _size(size_bytes: float) -> str:
    return byte_size(round(size_bytes))


def _sparkline(series: Sequence[float]) -> str:
    """Draw ``series`` with one character for two intervals, to fit into 80 columns."""
    is_unicode = (sys.stdout.encoding or "").lower().startswith("utf")
    blocks = _BLOCKS if is_unicode else _ASCII_BLOCKS
    peak = max(series) or 1
    # Paired from the end, so that it is the oldest interval that may be alone.
    pairs = [max(series[max(end - 2, 0) : end]) for end in range(len(series), 0, -2)]
    # Rounded up, so that the lowest character means exactly 0.
    heights = [math.ceil(rate / peak * (len(blocks) - 1)) for rate in reversed(pairs)]
    return "".join(blocks[height] for height in heights)


def print_consumers(found: "TopicConsumers") -> None:
    """Print the consumer groups, queues and checkpoints that read a topic, with their lag."""
    if found.consumers:
        print()
        print_table(
            ["CONSUMER", "KIND", "MEMBERS", "LAG"],
            [
                [
                    consumer.name,
                    _KINDS[consumer.kind],
                    consumer.members,
                    "?" if consumer.lag is None else consumer.lag,
                ]
                for consumer in found.consumers
            ],
        )
    if not found.has_all_consumers:
        print("consumers may be missing: a leader has not responded, or there are too many groups")
