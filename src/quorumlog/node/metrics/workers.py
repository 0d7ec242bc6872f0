"""Merges the metrics of the workers of a node into one scrape."""

import re
from collections.abc import Mapping
from typing import Final

from quorumlog.node.metrics import families as f
from quorumlog.runtime.metrics import exposition
from quorumlog.runtime.time_slices import TimeSlices

OF_THE_NODE: Final = frozenset(
    {
        *(f.NODE_INFO, f.READY, f.DISK_SIZE, f.DISK_FREE, f.HTTP_RESPONSES, f.HTTP_CONNECTIONS),
        *(f.CLUSTER_NODES, f.CLUSTER_TOPICS, f.CLUSTER_PARTITIONS, f.BACKUP_AGE, f.BACKUP_MAX_AGE),
        *(f.TOKENS, f.EXPIRING_TOKENS, f.TOKEN_EXPIRY, f.QUOTA_LIMIT),
    }
)
"""These are the same for all workers. They come from worker 0, and have no label ``worker``."""

_FAMILY: Final = re.compile(rb"^# HELP (\w+) .*\n# TYPE .*\n", re.MULTILINE)
_WITH_LABELS: Final = re.compile(rb"^(\w+)\{", re.MULTILINE)
_WITHOUT_LABELS: Final = re.compile(rb"^(\w+) ", re.MULTILINE)


async def merged(texts: Mapping[int, bytes]) -> bytes:
    """``texts`` has the scrape of each worker, by its number. Empty: it has not responded."""
    slices, series = TimeSlices(), dict[int, dict[bytes, bytes]]()
    for number, text in sorted(texts.items()):
        parts = _FAMILY.split(text)
        series[number] = dict(zip(parts[1::2], parts[2::2], strict=True))
        await slices.pause_if_due()
    up = [((str(number),), bool(texts[number])) for number in series]
    lines = []
    for family in f.CATALOG:
        name = family.name.encode()
        lines.append("".join(exposition(family, up if family is f.WORKER_UP else ())).encode())
        if family in OF_THE_NODE:
            lines.append(series[0].get(name, b""))
            continue
        for number, found in series.items():
            labelled = _WITH_LABELS.sub(rb'\1{worker="%d",' % number, found.get(name, b""))
            lines.append(_WITHOUT_LABELS.sub(rb'\1{worker="%d"} ' % number, labelled))
            await slices.pause_if_due()
    return b"".join(lines)
