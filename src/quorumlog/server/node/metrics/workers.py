"""Merges the metrics of the workers of a node, which are its processes, into one scrape.

Prometheus asks only worker 0. That gets the text of each other worker, and adds the label
``worker`` to each series::

    worker 0:  process_open_fds 31            process_open_fds{worker="0"} 31
    worker 1:  process_open_fds 27     ──>    process_open_fds{worker="1"} 27

The format demands that all series of a metric, a family, follow its one heading. So the texts are
cut at the headings, and joined family by family.
"""

import re
from collections.abc import Mapping
from typing import Final

from quorumlog._base.runtime.metrics import exposition
from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog.server.node.metrics import families as f

OF_THE_NODE: Final = frozenset(
    {
        *(f.NODE_INFO, f.READY, f.DISK_SIZE, f.DISK_FREE, f.HTTP_RESPONSES, f.HTTP_CONNECTIONS),
        *(f.CLUSTER_NODES, f.CLUSTER_TOPICS, f.CLUSTER_PARTITIONS, f.BACKUP_AGE, f.BACKUP_MAX_AGE),
        *(f.TOKENS, f.EXPIRING_TOKENS, f.TOKEN_EXPIRY, f.QUOTA_LIMIT, f.LOSS_GUARD),
    }
)
"""These are the same for all workers. They come from worker 0, and have no label ``worker``."""

_FAMILY: Final = re.compile(rb"^# HELP (\w+) .*\n# TYPE .*\n", re.MULTILINE)
_WITH_LABELS: Final = re.compile(rb"^(\w+)\{", re.MULTILINE)
_WITHOUT_LABELS: Final = re.compile(rb"^(\w+) ", re.MULTILINE)


async def merged(texts: Mapping[int, bytes]) -> bytes:
    """Return one scrape. ``texts`` has the text of each worker by its number. The text is empty if
    the worker has not responded, which the family ``WORKER_UP`` then shows."""
    by_worker: dict[int, dict[bytes, bytes]] = {}
    for number, text in sorted(texts.items()):
        by_worker[number] = _series_by_family(text)
        await defer_if_long(Work.REQUEST)
    is_up = [((str(number),), bool(texts[number])) for number in by_worker]
    lines = []
    for family in f.CATALOG:
        name = family.name.encode()
        # This writes the heading. Only one family has series that come from no worker.
        lines.append("".join(exposition(family, is_up if family is f.WORKER_UP else ())).encode())
        if family in OF_THE_NODE:
            lines.append(by_worker[0].get(name, b""))
            continue
        for number, families in by_worker.items():
            lines.append(_with_worker_label(families.get(name, b""), number))
            await defer_if_long(Work.REQUEST)
    return b"".join(lines)


def _series_by_family(text: bytes) -> dict[bytes, bytes]:
    """Return the lines below each heading of a scrape, by the name of the family."""
    _before_first, *names_and_lines = _FAMILY.split(text)
    return dict(zip(names_and_lines[::2], names_and_lines[1::2], strict=True))


def _with_worker_label(lines: bytes, number: int) -> bytes:
    labelled = _WITH_LABELS.sub(rb'\1{worker="%d",' % number, lines)
    return _WITHOUT_LABELS.sub(rb'\1{worker="%d"} ' % number, labelled)
