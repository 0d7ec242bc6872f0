"""Known bugs of object storage."""

from contextlib import suppress
from dataclasses import replace
from typing import Any, Final

from quorumlog.errors import Unavailable
from quorumlog.log.key_index.index import KeyIndex
from quorumlog.server.partition.bucket.catalog import Catalog
from quorumlog.server.partition.bucket.storage import ObjectStorage
from quorumlog.server.partition.uploaded import UploadedRecords
from quorumlog.server.tiering import erasure
from quorumlog.server.tiering.uploads import UploadReconciler
from sim.mutant import Mutant
from sim.swarm import Swarm


def _tiered(drawn: Swarm) -> Swarm:
    return replace(drawn, tiers=True, fault_duration_s=5.0)


def _trimmed(drawn: Swarm) -> Swarm:
    return replace(_tiered(drawn), trims=True, records_per_producer=100)


def _keyed(drawn: Swarm) -> Swarm:
    return replace(_tiered(drawn), keyed=2, moves=True, nodes=5, recreates_topic=False)


def _erased(drawn: Swarm) -> Swarm:
    return replace(_tiered(drawn), cleanup="scavenge")


async def _nothing(self: Any) -> None:
    pass


def _deletions_forgotten(may_have_deleted: Any) -> Any:
    def wrong(self: Any, ranges: Any, before_index: int) -> Any:
        self.forget_deleted(self.covered_index + 1, with_holes=True)
        return may_have_deleted(self, ranges, before_index)

    return wrong


def _failure_ignored(put: Any) -> Any:
    async def wrong(self: Any, name: str, data: bytes) -> None:
        with suppress(Unavailable):
            await put(self, name, data)

    return wrong


def _start_moved_first(upload: Any) -> Any:
    async def wrong(self: Any, partition: Any, end: int, writer: Any) -> None:
        partition.replica.log.advance_start(end)
        await upload(self, partition, end, writer)

    return wrong


TIERING_MUTANTS: Final = (
    Mutant("a failed upload is committed", ObjectStorage, "put", _failure_ignored, 10, _tiered),
    Mutant(
        "local records deleted before their upload is committed",
        UploadReconciler,
        "_upload",
        _start_moved_first,
        6,
        _tiered,
    ),
    Mutant(
        "objects removed with their whole page",
        Catalog,
        "is_removable",
        lambda right: lambda self, name, page: True,
        20,
        _trimmed,
    ),
    Mutant(
        "a new key index lacks the records in the bucket",
        UploadedRecords,
        "may_have",
        lambda right: lambda self, index: False,
        20,
        _keyed,
    ),
    Mutant(
        "erasure leaves the replaced objects",
        erasure._Leader,
        "_remove_unlisted",
        lambda right: _nothing,
        6,
        _erased,
    ),
    Mutant(
        "a key index forgets deletions before their erasure",
        KeyIndex,
        "may_have_deleted",
        _deletions_forgotten,
        15,
        _erased,
    ),
)
