"""The rows of one batch, while the leader decides on them and until they are committed."""

from quorumlog._shared.tables.rows import Row, encode_row
from quorumlog._shared.tables.state import TableState
from quorumlog.log.format.batch import Draft


class Changes:
    """Changes the state at once, so that the next command sees the rows, and can undo that."""

    def __init__(self, state: TableState, now_ms: int, stamp: bytes = b"") -> None:
        """``now_ms`` and ``stamp`` are from the clock of the table."""
        self.state = state
        self.now_ms = now_ms
        self.start = state.end
        self.size_bytes = 0
        self.revision = 0
        """That of the present command."""
        self.transactions: list[int] = []
        """The revisions that have parts for other partitions."""
        self.renewals = 0
        """The number of rows that only extend a lease."""
        self._stamp = stamp
        self._request_id = b""
        self._request_ids: list[bytes] = []
        self._encoded: list[bytes] = []
        self._before: list[tuple[bytes, Row | None]] = []

    def __len__(self) -> int:
        return len(self._before)

    def begin(self, request_id: bytes = b"") -> None:
        """Begin a command. Its rows get one revision."""
        self.revision = self.state.end + 1
        self._request_id = request_id

    @property
    def written_revision(self) -> int:
        """The revision of the present command, or 0 if it has no rows."""
        return self.revision if self.state.end >= self.revision else 0

    def write(
        self,
        key: bytes,
        value: bytes | None,
        *,
        lease: int = 0,
        expires_at_ms: int = 0,
        fencing_token: int = 0,
        expired: bool = False,
    ) -> None:
        """Add a row. None as ``value`` deletes the key."""
        state, revision = self.state, self.revision
        before = state.newest(key)
        row = Row(
            value,
            state.end,
            revision,
            revision if before is None or before.value is None else before.created_revision,
            0 if before is None else before.offset + 1,
            lease,
            expires_at_ms,
            fencing_token,
        )
        request_id, self._request_id = self._request_id, b""
        if request_id:
            state.requests.add(request_id, revision)
            self._request_ids.append(request_id)
        encoded = encode_row(key, row, self.now_ms, request_id, expired, self._stamp)
        self._stamp = b""
        self._encoded.append(encoded)
        self.size_bytes += len(encoded)
        self._before.append((key, before))
        state.set(key, row)
        state.end += 1

    def take_draft(self) -> Draft:
        """The batch with all rows. No more can be added."""
        encoded, self._encoded = self._encoded, []
        return Draft.of(b"".join(encoded), len(encoded))

    def undo(self) -> None:
        """Restore the state. Later batches must be undone first."""
        for key, before in reversed(self._before):
            self.state.set(key, before)
        for request_id in self._request_ids:
            self.state.requests.discard(request_id)
        self.state.end = self.start
