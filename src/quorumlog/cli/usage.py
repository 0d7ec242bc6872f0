"""Rates and consumers in ``cluster status``, ``topic list`` and ``topic describe``."""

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
    """Return the newest records and bytes per second, in and out."""
    if rates is None:
        return None, None
    return (
        _cell(rates.records_in[-1], rates.bytes_in[-1]),
        _cell(rates.records_out[-1], rates.bytes_out[-1]),
    )


def size_cell(size_bytes: int, object_bytes: int | None) -> str:
    in_bucket = f" + {byte_size(object_bytes)} in bucket" if object_bytes else ""
    return byte_size(size_bytes) + in_bucket


def _cell(records: float, size_bytes: float) -> str:
    return f"{_count(records)} ({_size(size_bytes)})" if records or size_bytes else "0"


def _count(records: float) -> str:
    return f"{records:,.0f}" if records >= 10 else f"{records:g}"


def print_usage(topic: "TopicInfo") -> None:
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
    """One character for two intervals, to fit into 80 columns. The lowest is only for 0."""
    is_unicode = (sys.stdout.encoding or "").lower().startswith("utf")
    blocks, peak = _BLOCKS if is_unicode else _ASCII_BLOCKS, max(series) or 1
    pairs = [max(series[max(end - 2, 0) : end]) for end in range(len(series), 0, -2)]
    return "".join(blocks[math.ceil(each / peak * (len(blocks) - 1))] for each in reversed(pairs))


def print_consumers(found: "TopicConsumers") -> None:
    if found.consumers:
        print()
        print_table(
            ["CONSUMER", "KIND", "MEMBERS", "LAG"],
            [
                [each.name, _KINDS[each.kind], each.members, "?" if each.lag is None else each.lag]
                for each in found.consumers
            ],
        )
    if not found.has_all_consumers:
        print("consumers may be missing: a leader has not responded, or there are too many groups")
