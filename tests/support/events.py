"""Wait for log events of this process, including those of its threads."""

from collections.abc import Iterator, MutableMapping
from contextlib import contextmanager
from queue import SimpleQueue
from typing import Any

import structlog

from quorumlog._base.runtime.logger import PROCESSORS


@contextmanager
def logged(*events: str) -> Iterator["SimpleQueue[dict[str, Any]]"]:
    """Put each log entry with one of these ``events`` into the returned queue. Nothing is printed
    meanwhile."""
    found: SimpleQueue[dict[str, Any]] = SimpleQueue()

    def take(logger: object, level: str, values: MutableMapping[str, Any]) -> str:
        if values["event"] in events:
            found.put({"level": level, **values})
        raise structlog.DropEvent

    before = list(PROCESSORS)
    PROCESSORS[:] = [take]
    try:
        yield found
    finally:
        PROCESSORS[:] = before
