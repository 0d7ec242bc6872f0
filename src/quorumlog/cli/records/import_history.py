"""What the cluster remembers about the imports into a topic.

``import_plan.py`` reads this history to find the records that the topic has already, and
``file_import.py`` updates it in the transactions that append the records.

The history is in the table that has the message ids of the topic, for deduplication. The keys begin
with ``import/`` and the first Raft group of the topic, which tells it from a deleted topic of the
same name::

    content/SHA-256     the id of the last import of a file with these bytes
    path/SHA-256        the id of the last import of a file with this absolute path
    progress/ID         a ``Progress`` as JSON
    details/ID          ``Details`` as JSON
    restored            the end offsets with which ``topic restore`` has created the topic, as JSON

Release 0.3 writes no details, and fails on a progress with a field that it does not know.
"""

import hashlib
import json
import os
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

from quorumlog.cli.files.importing.sample import Sample
from quorumlog.client.producing.deduplication import TableOfIds, table_of_ids
from quorumlog.coordination.table import AsyncTable
from quorumlog.coordination.transactions import AsyncTransaction
from quorumlog.protocol.topic_id import first_group_of

if TYPE_CHECKING:
    from quorumlog.client.client import AsyncClient
    from quorumlog.client.routing.routes import TopicLayout


class Progress(NamedTuple):
    """How far an import has come.

    Attributes:
        records: the topic has this number of records from the start of the file.
        digest: their hash. It tells a file that has grown, or was corrected after them, from
            another file and from other options.
        is_finished: the command has reached its end.
    """

    records: int = 0
    digest: str = ""
    is_finished: bool = False


class Details(NamedTuple):
    """What the last command of an import has found in the whole file.

    Attributes:
        name: the name of the file without its directory, for messages.
        sample: the smallest hashes of the file's records, in hexadecimal. They let a later command
            recognize a corrected copy of the file (``files/importing/sample.py``).
        bad_rows: the number of rows that could not become records, and were left out.
        bad_rows_digest: their hash.
        ends_with_newline: whether the last imported line had its end. None if that is unknown.
        skip_records: the value of ``--skip-records``, or 0.
        has_waiting_line: a half-written last line was left for the next import.
        whole_lines_digest: the hash of all records but the last, if the last line had no end.
    """

    name: str = ""
    sample: Sequence[str] = ()
    bad_rows: int = 0
    bad_rows_digest: str = ""
    ends_with_newline: bool | None = None
    skip_records: int = 0
    has_waiting_line: bool = False
    whole_lines_digest: str = ""


class Import(NamedTuple):
    """The import of one file, by one command or by several."""

    id: str
    progress: Progress = Progress()
    details: Details = Details()

    @property
    def is_partial(self) -> bool:
        """Whether the topic lacks rows of the file, so that the user may bring a corrected copy."""
        details = self.details
        return not self.progress.is_finished or details.bad_rows > 0 or details.has_waiting_line

    @property
    def sample(self) -> Sample:
        return [bytes.fromhex(each) for each in self.details.sample]


def content_key(digest: str, path_columns: Mapping[str, object]) -> str:
    """Return the key for a file whose bytes have the hash ``digest``.

    ``path_columns`` are the columns that a Parquet file gets from the names of its directories,
    such as ``year=2024``. Files with equal bytes have different rows if these differ.
    """
    if path_columns:
        digest = hashlib.sha256(json.dumps([digest, path_columns]).encode()).hexdigest()
    return f"content/{digest}"


def path_key(path: str) -> str:
    return f"path/{hashlib.sha256(os.fsencode(path)).hexdigest()}"


def progress_entry(id: str, progress: Progress) -> dict[str, str]:
    return {f"progress/{id}": json.dumps(progress._asdict())}


def details_entry(id: str, details: Details) -> dict[str, str]:
    return {f"details/{id}": json.dumps(details._asdict())}


class History:
    """A copy of the entries of one topic. Its methods take keys without the common prefix."""

    def __init__(self, client: "AsyncClient", topic: str, layout: "TopicLayout") -> None:
        port = TableOfIds(
            client._table_calls, table_of_ids(topic), topic, (layout.id, layout.partitions)
        )
        self._table: AsyncTable[bytes] = AsyncTable(port, None)
        self._prefix = f"import/{first_group_of(layout.id)}/"
        self._values: dict[str, str] = {}
        self._revisions: dict[str, int] = {}
        self.imports: dict[str, Import] = {}
        """By id, as of the last ``load``."""

    async def load(self) -> None:
        """Read the entries. That does not create the table."""
        self._values, self._revisions = {}, {}
        for entry in await self._table.list(self._prefix):
            key = entry.key.removeprefix(self._prefix)
            self._values[key] = entry.value.decode()
            self._revisions[key] = entry.revision
        self.imports = {each.id: each for each in self._parsed()}

    def _parsed(self) -> Iterator[Import]:
        for key, value in self._values.items():
            kind, _, id = key.partition("/")
            if kind == "progress":
                stored = json.loads(self._values.get(f"details/{id}", "{}"))
                # A later release may store more.
                known = {name: stored[name] for name in Details._fields if name in stored}
                yield Import(id, Progress(**json.loads(value)), Details(**known))

    def find(self, key: str | None) -> Import | None:
        """Return the import to which a key of a content or of a path points."""
        return self.imports.get(self._values.get(key or "", ""))

    def latest(self) -> Import | None:
        """Return the import whose progress was stored last."""
        return max(
            self.imports.values(),
            key=lambda each: self._revisions[f"progress/{each.id}"],
            default=None,
        )

    def restored_ends(self) -> dict[int, int]:
        """Return the end of the restored records by partition. No import accounts for them."""
        return dict(enumerate(json.loads(self._values.get("restored", "[]"))))

    async def store_restored_ends(self, end_offsets: Sequence[int]) -> None:
        await self._table.put(self._prefix + "restored", json.dumps(list(end_offsets)).encode())

    def stopped_in_release_0_3(self) -> Import | None:
        """Return the latest import, if release 0.3 has left it unfinished.

        That release stopped at a bad row. The next file is then probably a corrected copy, and
        there is no sample by which to recognize it.
        """
        latest = self.latest()
        if latest is None or latest.progress.is_finished or latest.details.sample:
            return None
        return latest

    def transaction(self, entries: Mapping[str, str]) -> AsyncTransaction[bytes]:
        """Begin a transaction that stores ``entries``, if no other command has changed them.

        So a second command, or the late request of one that was killed, cannot append the same
        records. Call ``note_stored`` when the transaction is committed.
        """
        transaction = self._table.transaction()
        for key, value in entries.items():
            transaction.if_revision(self._prefix + key, self._revisions.get(key, 0))
            transaction.put(self._prefix + key, value.encode())
        return transaction

    def note_stored(self, entries: Mapping[str, str], revision: int) -> None:
        self._revisions.update(dict.fromkeys(entries, revision))
