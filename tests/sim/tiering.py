"""Topics whose old records move to a bucket that fails, and the checks of that bucket.

The clients and their checks are those of all seeds, so they read across the disks and the bucket.
"""

import asyncio
import random
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Final

from quorumlog._base.ports import StoredObject
from quorumlog.backups.cluster.catalogs import Starts
from quorumlog.errors import QuorumlogError, Unavailable
from quorumlog.log.format.batch import Batch, Kind, iterate_batches
from quorumlog.server.partition.bucket.catalog import Catalog, is_of_a_catalog
from quorumlog.server.partition.bucket.objects import Extent, decode_block, decode_head, head_size
from quorumlog.server.partition.bucket.storage import TieringConfig
from sim.history import GroupHistory, Violation, is_compacted
from sim.loop import SimLoop
from sim.machine_faults import with_small_disks, with_wrong_clocks
from sim.swarm import Swarm, rng_for

TIERING_SEEDS: Final = range(13_000_000, 14_000_000)
"""All of these seeds have a bucket."""
ERASURE_SEEDS: Final = range(13_500_000, 14_000_000)
"""These also have a topic with cleanup scavenge, which erases records from the bucket."""
_FIRST_SEED: Final = 100_000_000
"""From here on, this share of the seeds has one. Earlier seeds keep their meaning."""
_SHARE: Final = 0.1

_ERASURE_SHARE: Final = 0.4

_LOCAL_RETENTION_MS: Final = 200

LATE_REQUEST_S: Final = 3.0
"""A request to the bucket takes effect within this time, or never."""


def has_tiering(seed: int) -> bool:
    is_drawn = seed >= _FIRST_SEED and rng_for(seed, "has tiering").random() < _SHARE
    return is_drawn or seed in TIERING_SEEDS


def with_tiering(drawn: Swarm) -> Swarm:
    rng = rng_for(drawn.seed, "tiering")
    drawn = replace(drawn, tiers=True, keyed=drawn.keyed or rng.choice((0, 2)))
    share = rng.random()
    has_erasure = drawn.seed >= _FIRST_SEED and share > 1 - _ERASURE_SHARE
    if has_erasure or drawn.seed in ERASURE_SEEDS:
        return replace(drawn, cleanup="scavenge", min_upload_bytes=rng.choice((0, 0, 1 << 20)))
    if share < 0.05:
        # Only uploads free space, so the reserve has to hold the batches that are in flight.
        return replace(with_small_disks(drawn), retention_records=-1, batch_bytes=1)
    return with_wrong_clocks(drawn) if share < 0.1 else drawn


class SimBucket:
    """Requests take time. While it ``is_faulty``, some fail, and may still take effect."""

    def __init__(self, loop: SimLoop, rng: random.Random) -> None:
        self.objects: dict[str, bytes] = {}
        self.is_faulty = False
        self.is_down = False
        self.gets = 0
        self.on_delete: Callable[[str], None] = lambda name: None
        self._loop = loop
        self._rng = rng
        self._failure_rate = rng.choice((0.0, 0.1, 0.4))
        self._slow_s = rng.choice((0.01, 0.5, 5.0))

    async def put(self, name: str, data: bytes) -> None:
        await self._request(partial(self.objects.__setitem__, name, data))

    async def get(self, name: str, position: int = 0, size_bytes: int | None = None) -> bytes:
        await self._request()
        self.gets += 1
        if name not in self.objects:
            raise FileNotFoundError(name)
        return self.objects[name][position:][:size_bytes]

    async def copy_from(self, source: object, source_name: str, name: str) -> bool:
        if not isinstance(source, SimBucket) or source_name not in source.objects:
            return False
        await self.put(name, source.objects[source_name])
        return True

    async def list(self, folder: str) -> Sequence[StoredObject]:
        await self._request()
        found = sorted(each for each in self.objects if not folder or each.startswith(f"{folder}/"))
        return [StoredObject(name, len(self.objects[name])) for name in found]

    async def delete(self, name: str) -> None:
        self.on_delete(name)
        await self._request(partial(self.objects.pop, name, None))

    async def _request(self, effect: Callable[[], object] = lambda: None) -> None:
        rng = self._rng
        delay_s = rng.uniform(0, self._slow_s if self.is_faulty and rng.random() < 0.1 else 0.01)
        fails = self.is_down or (self.is_faulty and rng.random() < self._failure_rate)
        if not fails:
            # Also if the process is killed meanwhile.
            self._loop.call_outside(delay_s / 2, effect)
        elif not self.is_down and rng.random() < 0.5:
            self._loop.call_outside(rng.uniform(0, 1), effect)
        await asyncio.sleep(delay_s + 1e-6)
        if fails:
            raise Unavailable("the bucket has failed")


def _last_catalog(history: GroupHistory) -> Catalog | None:
    starts = Starts(None)
    starts.add(history.committed)
    return starts.catalog


class Tiering:
    def __init__(self, swarm: Swarm, loop: SimLoop) -> None:
        rng = rng_for(swarm.seed, "bucket")
        self.bucket = SimBucket(loop, rng)
        self.bucket.on_delete = self._check_deletion
        self.config = TieringConfig(
            self.bucket if swarm.tiers else None,
            cache_bytes=rng.choice((1, 4096, 1 << 20)),
            # On a full disk, the commands for tiny objects would take more space than they free.
            object_bytes=1 << 20 if swarm.disk_bytes else rng.choice((1, 1024, 1 << 20)),
            block_bytes=rng.choice((1, 512, 1 << 20)),
            page_objects=rng.choice((1, 2, 5)),
        )
        self.settings: dict[str, Any] = (
            {"local_retention_ms": _LOCAL_RETENTION_MS} if swarm.tiers else {}
        )
        self._histories: list[GroupHistory] = []
        self._objects: dict[int, dict[int, tuple[str, int]]] = {}
        """By group and number: the name and the next offset of each committed object."""
        self._catalogs: dict[int, Catalog] = {}
        self._violation: Violation | None = None

    @property
    def uploads(self) -> int:
        return sum(map(len, self._objects.values()))

    @property
    def rewrites(self) -> int:
        """The generations that erasure has committed."""
        return sum(each.generation.number for each in self._catalogs.values())

    def watch(self, history: GroupHistory) -> None:
        if self.settings:
            self._histories.append(history)
            history.on_catalog = partial(self._committed, history)

    def check_restored(self, history: GroupHistory) -> dict[int, tuple[str, int]]:
        """Check that the bucket has all records before the log that a restore has written. Return
        the name and the next offset of each object."""
        catalog, end = _last_catalog(history), history.first_offset
        found: dict[int, tuple[str, int]] = {}
        if catalog is None:
            return found
        for number, extent in self._listed(catalog).items():
            name = catalog.object_name(number, extent)
            if extent.base_offset > end or (found and extent.base_offset < end):
                raise Violation(f"the restored {name} does not continue at offset {end}")
            self._check_batches(history, name)
            found[number], end = (name, extent.next_offset), extent.next_offset
        if end != history.starts[-1].offset:
            raise Violation(f"the restored objects end at {end}, not at {history.starts[-1]}")
        return found

    def watch_restored(self, history: GroupHistory) -> None:
        self._objects[history.group] = self.check_restored(history)
        if (catalog := _last_catalog(history)) is not None:
            self._catalogs[history.group] = catalog
        self.watch(history)

    def _committed(self, history: GroupHistory, catalog: Catalog, local_start: int) -> None:
        """Check that the bucket has what the command takes from the disks."""
        if self._violation is not None:
            raise self._violation
        known = self._objects.setdefault(history.group, {})
        before = self._catalogs.get(history.group, catalog)
        self._catalogs[history.group] = catalog.merged(before)
        if catalog.generation < before.generation:
            return
        if catalog.generation > before.generation:
            self._replaced(history, catalog)
        for number, extent in enumerate(catalog.recent, catalog.next_number - len(catalog.recent)):
            name = catalog.object_name(number, extent)
            if not extent.size_bytes:
                continue  # it was removed before this generation
            if number not in known:
                end = known[number - 1][1] if number else 0
                if extent.base_offset > max(end, history.first_offset) or extent.base_offset < end:
                    raise Violation(f"{name} does not continue at offset {end}")
                self._check_batches(history, name)
            if known.setdefault(number, (name, extent.next_offset))[0] != name:
                raise Violation(f"{name} replaces {known[number][0]}")
        if history.first_offset < local_start != catalog.recent[-1].next_offset:
            raise Violation(f"the log starts at {local_start}, not after {catalog.recent[-1]}")
        self._check_pages(history, catalog)

    def _replaced(self, history: GroupHistory, catalog: Catalog) -> None:
        """Check that a new generation has an object for each old one, with the same end."""
        known = self._objects[history.group]
        for number, extent in self._listed(catalog).items():
            name, (old_name, next_offset) = catalog.object_name(number, extent), known[number]
            if extent.next_offset != next_offset:
                raise Violation(f"{name} replaces {old_name}")
            self._check_batches(history, name)
            known[number] = name, next_offset

    def _check_batches(self, history: GroupHistory, name: str) -> None:
        for batch in self._batches(name):
            committed = history.committed[batch.header.index - 1]
            if is_compacted(batch):
                history.originals(name, batch)
            elif batch.header.kind is Kind.RECORDS and bytes(committed.head) != batch.head:
                raise Violation(f"{name} has {batch.header}, not {committed.header}")

    def _listed(self, catalog: Catalog) -> dict[int, Extent]:
        """The objects of ``catalog``, by number."""
        extents: list[Extent] = []
        for name in map(catalog.page_name, catalog.pages[:-1]):
            if name not in self.bucket.objects:
                raise Violation(f"{name} is missing")
            extents += decode_head(self.bucket.objects[name], name, None).extents
        extents += catalog.recent
        numbered = enumerate(extents, catalog.next_number - len(extents))
        return {number: each for number, each in numbered if number >= catalog.first_number}

    def listed_batches(self, group: int) -> list[Batch]:
        """The batches in the objects that the newest catalog of a partition lists."""
        catalog = self._catalogs.get(group)
        if catalog is None:
            return []
        names = [catalog.object_name(*each) for each in self._listed(catalog).items()]
        return [batch for name in names for batch in self._batches(name)]

    def stored_batches(self, group: int) -> list[Batch]:
        """The batches in all objects of a partition, listed or not."""
        names = [each for each in self.bucket.objects if each.split("/")[1] == str(group)]
        names = [each for each in names if is_of_a_catalog(each) and "/catalog" not in each]
        return [batch for name in names for batch in self._batches(name)]

    def _check_pages(self, history: GroupHistory, catalog: Catalog) -> None:
        known, size = self._objects[history.group], catalog.page_objects
        for page in range(catalog.recent_page):
            is_needed = known[(page + 1) * size - 1][1] > history.first_offset
            if is_needed and catalog.page_name(page) not in self.bucket.objects:
                raise Violation(f"{catalog.page_name(page)} is missing")

    def _batches(self, name: str) -> list[Batch]:
        if name not in self.bucket.objects:
            raise Violation(f"{name} is committed, but not in the bucket")
        stored = self.bucket.objects[name]
        try:
            head_bytes = head_size(stored, name, int(name.rpartition("-")[2], 16))
            blocks = decode_head(stored[:head_bytes], name, None).extents
            return [
                batch
                for each in blocks
                for batch in iterate_batches(
                    decode_block(
                        stored[head_bytes + each.byte_position :][: each.size_bytes],
                        name,
                        None,
                        each,
                    )
                )
            ]
        except QuorumlogError as error:
            raise Violation(str(error)) from error

    def _check_deletion(self, name: str) -> None:
        for history in self._histories:
            for found, next_offset in self._objects.get(history.group, {}).values():
                if found == name and next_offset > history.first_offset:
                    # Not raised here, because the node would handle it as its own error.
                    self._violation = Violation(f"{name} is deleted, although its records are not")

    def _is_erased(self, history: GroupHistory) -> bool:
        catalog = self._catalogs.get(history.group)
        return catalog is None or catalog.erasure.complete_to >= history.compaction.scavenged_to

    def is_settled(self) -> bool:
        """Whether all records have left the disks, and the deleted ones the bucket."""
        if self._violation is not None:
            raise self._violation
        return all(
            history.starts[-1].offset == history.end_offset
            and self._is_erased(history)
            and not any(
                end <= history.first_offset and name in self.bucket.objects
                for name, end in self._objects.get(history.group, {}).values()
            )
            for history in self._histories
        )
