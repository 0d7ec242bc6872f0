"""The rules of an append's query condition (docs/design/queries.md).

The writer calls :meth:`QueryCheck.check` after the checks of ``appends.py``, and appends before
anything else can. That check is short, and reads no record: it only asks whether a label or a
deletion since the condition's start *may* matter. Usually none does.

Otherwise it raises ReadNeeded. While other appends continue, the writer then waits until the end of
the log is committed, and lets an ordinary read find out. That either names the conflict, or moves
the start up to where it has read. Then the writer checks the whole append again.
"""

from functools import partial

from quorumlog.errors import QueryConflict
from quorumlog.log.format.indexed import TYPE
from quorumlog.log.key_index.queries import (
    SHORT_TERMS,
    QueryCondition,
    QueryPage,
    QueryRead,
    ReadNeeded,
    count_terms,
)
from quorumlog.log.key_index.reading import decoded
from quorumlog.log.key_index.recent import RecentKeys


class QueryCheck:
    """What the writer knows about one condition.

    Attributes:
        is_large: its first check takes too long for a node's event loop.
    """

    __slots__ = ("_conflict", "_read_index", "_start", "condition", "is_large")

    def __init__(self, condition: QueryCondition) -> None:
        self.condition = condition
        self.is_large = count_terms(condition.items) > SHORT_TERMS
        self._start = condition.start
        """No record before this offset fails the condition."""
        self._read_index = 0
        """No batch through this one has deleted a witness."""
        self._conflict: QueryConflict | None = None

    def check(self, recent: RecentKeys) -> None:
        """For the owner of ``recent``, which has followed the log to its end.

        Raises:
            QueryConflict, ReadNeeded, IndexBehind
        """
        if self._conflict is not None:
            raise self._conflict
        if not recent.index.start_offset <= self._start <= recent.log.end_offset:
            cause = "expired" if self._start <= recent.log.end_offset else "unreached"
            raise QueryConflict(cause, self.condition.start - 1)
        items, start, witnesses = self.condition
        if witnesses and recent.may_have_deleted(witnesses, start, self._read_index):
            raise ReadNeeded
        if recent.ask(partial(recent.may_match, items, self._start)):
            raise ReadNeeded

    @property
    def read(self) -> QueryRead:
        """The read whose page :meth:`take` needs."""
        items, _, witnesses = self.condition
        return QueryRead(items, self._start, max_records=1, witnesses=witnesses)

    def take(self, page: QueryPage) -> bool:
        """Note the result of ``read``, and return whether the next page is needed too."""
        self.is_large = False
        if page.records:
            record = decoded(*page.records[0])
            name = record.headers.get(TYPE, b"")
            self._conflict = QueryConflict(
                "appended", record.offset, _text(record.key or b""), _text(name)
            )
        elif page.deleted_key is not None:
            offset = self.condition.witnesses[page.deleted_key]
            self._conflict = QueryConflict("deleted", offset, _text(page.deleted_key))
        elif page.start_offset <= self._start:  # otherwise the next check fails
            self._start, self._read_index = max(self._start, page.next_offset), page.last_index
            return page.has_more
        return False


def _text(name: bytes) -> str:
    """A producer can store any key and type, and the error has to fit into a response."""
    return name[:1024].decode(errors="replace")
