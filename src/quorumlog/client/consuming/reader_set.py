"""The running readers of a consumer, with or without a group: their tasks, order and pauses."""

import asyncio
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Generic, TypeVar

from quorumlog._base.runtime.tasks import Tasks
from quorumlog.client.consuming.reader import PartitionReader
from quorumlog.client.consuming.record_pages import RecordPage
from quorumlog.client.consuming.rotation import ReadyQueue, Rotation
from quorumlog.client.consuming.wakeup import Wakeup
from quorumlog.types import V

K = TypeVar("K")


class ReaderSet(Generic[K, V]):
    """One reader for each partition. The owner decides which partitions these are.

    Attributes:
        readers: by the owner's name for the partition, which ``key_of`` returns.
    """

    def __init__(
        self,
        wakeup: Wakeup,
        tasks: Tasks,
        key_of: Callable[[PartitionReader[V]], K],
        on_moved: Callable[[K], None] | None = None,
    ) -> None:
        """``on_moved`` is called when a partition has got a new reader."""
        self._readers: dict[K, PartitionReader[V]] = {}
        self.readers: Mapping[K, PartitionReader[V]] = self._readers
        self._queue: ReadyQueue[V] = ReadyQueue()
        self.rotation = Rotation(self._queue, wakeup.head_start)
        self._reading: dict[K, asyncio.Task[None]] = {}
        self._wakeup = wakeup
        self._tasks = tasks
        self._key_of = key_of
        self._on_moved = on_moved

    def add(self, reader: PartitionReader[V]) -> None:
        """Add a partition behind the others. It is read after :meth:`start`."""
        self._readers[self._key_of(reader)] = reader
        self._queue.move_to_back(reader)

    def start(self, key: K) -> None:
        self._reading[key] = self._readers[key].start(self._tasks)

    def remove(self, key: K) -> None:
        self._stop(key)
        reader = self._readers.pop(key)
        self._queue.remove(reader)
        reader.account.close()

    def note_change(self, reader: PartitionReader[V]) -> None:
        """``reader`` has a new page, a changed error or its end. It may have been removed."""
        self._queue.update(reader)
        self._wakeup.notify()

    def move(self, key: K, offset: int) -> None:
        """Drop the pages of a partition, and read it from ``offset``. It keeps its place."""
        self._stop(key)
        old = self._readers[key]
        new = self._readers[key] = old.successor_at(offset)
        self._queue.replace(old, new)
        old.account.close()
        self.start(key)
        if self._on_moved is not None:
            self._on_moved(key)

    def limit_seek(self, key: K, offset: int) -> int:
        """Return the offset for :meth:`seek`, which ``work`` may lower (``Runner.limit_seek``)."""
        work, reader = self._wakeup.work, self._readers[key]
        if work is None:
            return offset
        return work.scheduler.limit_seek(
            (reader.topic, reader.partition), offset, reader.next_offset
        )

    def seek(self, key: K, offset: int) -> None:
        """As :meth:`move`, at the program's request."""
        self.move(key, offset)
        reader = self._readers[key]
        place = reader.topic, reader.partition
        if self._wakeup.work is not None:
            self._wakeup.work.scheduler.note_seek(place, offset)
        self._wakeup.streams.note_seek(place)

    def _stop(self, key: K) -> None:
        self._wakeup.cursor.clear()
        if key in self._reading:
            self._reading.pop(key).cancel()
            self._wakeup.head_start.end()

    def snapshot(self) -> dict[K, PartitionReader[V]]:
        """A copy of ``readers``. Any thread may call this."""
        return self._readers.copy()

    @property
    def paused(self) -> list[K]:
        """The partitions that the program has paused. Any thread may read this."""
        return [key for key, each in self.snapshot().items() if "program" in each.account.pausers]

    def set_paused(self, keys: Iterable[K], is_paused: bool) -> None:
        readers = [self._readers[key] for key in keys]
        for reader in readers:
            reader.account.set_paused(is_paused)
        if self._wakeup.work is not None:
            places = [(each.topic, each.partition) for each in readers]
            self._wakeup.work.scheduler.set_paused(places, is_paused)
        if is_paused:
            self._wakeup.head_start.end()
        self._wakeup.notify()

    def set_stalled(self, key: K, is_stalled: bool) -> None:
        """As ``Source.set_stalled``. The partition may be gone."""
        if key in self._readers:
            self._readers[key].account.set_paused(is_stalled, by="work")

    def failed_reader(self) -> PartitionReader[V] | None:
        """The first reader that has only an error left for the program."""
        for reader in self._queue.readers:
            if not (reader.pages or reader.account.is_paused):
                return reader
        return None

    def next_pages(
        self, max_records: int, max_bytes: int, withheld: Collection[object] = ()
    ) -> list[RecordPage[V]]:
        """Return the next pages that have arrived, except those of the partitions ``withheld``."""
        wakeup = self._wakeup
        if wakeup.budget.has_surplus:  # other partitions need the memory of the paused ones
            paused = [each for each in self._queue.readers if each.account.is_paused and each.pages]
            for reader in paused:
                self.move(self._key_of(reader), reader.next_offset)
        held_back: Collection[object] = () if wakeup.work is None else wakeup.work.held_back
        if withheld:
            held_back = {*held_back, *withheld}
        return self.rotation.next_pages(max_records, max_bytes, held_back)
