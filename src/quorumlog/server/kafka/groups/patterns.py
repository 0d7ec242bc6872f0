"""Finds the topics of a subscription by pattern, for members of the new group protocol.

A pattern has the syntax of RE2, and has to match a whole name. That library needs linear time,
while Python's ``re`` can backtrack for years. Even linear work is long for a large pattern and
thousands of names, so it comes in steps, and each name is matched only once.
"""

from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog.server.broker.roles.cluster import MetadataBroker
from quorumlog.server.kafka.errors import Refusal
from quorumlog.server.kafka.groups.limits import MAX_PATTERN_BYTES
from quorumlog.server.kafka.wire.codes import Code

_MAX_KEPT: Final = 256
_PROGRAM_BYTES: Final = 512 * 1024
"""The memory that RE2 may use for one pattern. It also limits the time for one name."""


@dataclass(slots=True)
class _Known:
    """A compiled pattern, and the ``topics`` that it matches among ``names``."""

    matches: Callable[[bytes], object]
    names: frozenset[str] = frozenset()
    topics: list[str] = field(default_factory=list)


class Patterns:
    """The patterns that were used last at this node."""

    def __init__(self, broker: MetadataBroker) -> None:
        self._broker = broker
        self._known: OrderedDict[str, _Known] = OrderedDict()
        self._names: frozenset[str] = frozenset()
        """Those of all topics, as of ``_metadata_index``. The patterns share this set."""
        self._metadata_index = -1

    async def topics_of(self, pattern: str) -> list[str]:
        """The names of the matching topics, without tables. Raises Refusal."""
        known = self._known.get(pattern)
        if known is None:
            await defer_if_long(Work.REQUEST)
            known = self._known[pattern] = _Known(_compiled(pattern))
            if len(self._known) > _MAX_KEPT:
                self._known.popitem(last=False)
        self._known.move_to_end(pattern)
        names = self._present_names()
        if known.names is not names:
            topics = [name for name in known.topics if name in names]
            for name in sorted(names - known.names):
                await defer_if_long(Work.REQUEST)
                if known.matches(name.encode()) is not None:
                    topics.append(name)
            known.names, known.topics = names, topics
        return known.topics

    def _present_names(self) -> frozenset[str]:
        metadata = self._broker.metadata
        if self._metadata_index != metadata.applied_index:
            self._metadata_index = metadata.applied_index
            names = frozenset(topic.name for topic in metadata.topics() if not topic.config.table)
            self._names = self._names if names == self._names else names
        return self._names


def _compiled(pattern: str) -> Callable[[bytes], object]:
    encoded = pattern.encode()
    if len(encoded) > MAX_PATTERN_BYTES:
        raise _invalid(f"it may have {MAX_PATTERN_BYTES} bytes, not {len(encoded)}")
    try:
        import re2  # type: ignore[import-untyped]
    except ImportError:
        raise _invalid(
            "the node has no library for patterns: run `pip install 'quorumlog[kafka]'` on all "
            "nodes, or subscribe by names"
        ) from None
    options = re2.Options()
    options.max_mem, options.log_errors, options.never_capture = _PROGRAM_BYTES, False, True
    try:
        matches: Callable[[bytes], object] = re2.compile(encoded, options).fullmatch
    except re2.error as error:
        raise _invalid(error.args[0].decode(errors="replace")[:200]) from None
    return matches


def _invalid(cause: str) -> Refusal:
    return Refusal(Code.INVALID_REGULAR_EXPRESSION, f"the pattern cannot be used: {cause}")
