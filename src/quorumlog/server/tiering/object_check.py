"""Finds lost objects before a reader does, and the keys that objects use (docs/design/backups.md).

A node checks the partitions that it leads, and those of deleted topics of which it has the newest
files. It checks a partition quickly when it begins to lead it, which includes every start with
another bucket. After that, the stored bytes set the pace.

The unit of a check is a page of the partition's catalog, which lists 64 objects by default. Each
turn of :meth:`ObjectCheck.reconcile` does the first of these that applies:

1. The next page of a *quick* check: after an election, or after a reader has missed an object.
2. A page with lost objects again, so that the problem ends soon after they are back, and the next
   page of the *slow* check, which goes round all partitions for ever. Each has its own pace.

``quorumlog cluster check-objects`` calls :meth:`ObjectCheck.check` for all pages.

An object is *lost* if it is missing, damaged or archived. The check repairs nothing: it logs and
counts such objects. The *keys* are the names of encryption keys. ``BucketIdentity`` gets them from
here, so that a node which lacks a key in use is found out. It also tells whether this node's bucket
is confirmed to be the cluster's, without which nothing is checked.

A node that lacks a key in use is unfit: ``holders.py`` transfers its leaderships of partitions with
objects to replicas that are not. The controller runs ``reconcile`` among its periodic reconcilers,
and ``node_metrics.py`` calls ``count_lost`` for the metric of lost objects.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final

from quorumlog._base.runtime.backoff import Backoff
from quorumlog._base.runtime.logger import get_logger
from quorumlog.errors import Closed, LogFenced, NotLeader, Unavailable
from quorumlog.replication.host import GroupHost
from quorumlog.server.metadata.state import MetadataState
from quorumlog.server.partition.bucket.catalog import Catalog
from quorumlog.server.partition.bucket.reader import BucketReader
from quorumlog.server.partition.uploaded import catalog_of
from quorumlog.server.tiering.identity import BucketIdentity
from quorumlog.server.tiering.page_check import LostObject, PageFindings, check_page
from quorumlog.server.tiering.registry import fingerprint_of
from quorumlog.types import METADATA_GROUP, RaftGroupId

_log = get_logger(__name__)

_DAY_S: Final = 86_400
_BYTES_PER_DAILY_REQUEST: Final = 16 * 1024 * 1024
"""So an object of full size is checked once a day, and small objects cost no more."""
_SLOWEST_S: Final = 60.0
"""The longest time for each request. A node with little data still checks it soon."""
_FASTEST_S: Final = 0.01
"""The time for each request of a quick check."""
_LOST_AGAIN_S: Final = 5.0
_LOST_REQUEST_S: Final = 1.0
"""The pause between two checks of pages with lost objects is ``_LOST_AGAIN_S``, plus this time for
each request that the last one has made."""
_REMEMBERED_S: Final = 120.0
"""A former leader still reports the keys for this time. Otherwise two nodes that lack a key would
pass the leadership back and forth."""
_TICK_S: Final = 1.0
_ATTEMPTS: Final = 3
"""How often a page is checked if its catalog changes during each check."""


@dataclass(slots=True)
class _Checked:
    """What this node has found out about one partition.

    Attributes:
        term: in which it leads the partition; 0 for a deleted one.
        quick_from: the next page of a quick check; None: none is due.
        quick_after_s: the quick check has failed, and continues at this time.
        slow_from: the next page of the slow check.
        keys: by page and name of a key, the offset after the last record that needs the key. The
            name "" is for objects that are not encrypted.
        lost: by page, for the pages that have lost objects.
        seen_s: when this node was last responsible for the partition.
    """

    term: int
    catalog: Catalog
    seen_s: float
    quick_from: int | None = 0
    quick_after_s: float = 0.0
    slow_from: int = 0
    keys: dict[int, dict[str, int]] = field(default_factory=dict)
    lost: dict[int, list[LostObject]] = field(default_factory=dict)

    def still_lost(self) -> Iterator[LostObject]:
        """Without those whose records have been deleted since."""
        for page, objects in self.lost.items():
            if page in self.catalog.pages and self.catalog.has_records:
                start = self.catalog.start_offset
                # A `next_offset` of 0 means that the end of the object is unknown.
                yield from (each for each in objects if not 0 < each.next_offset <= start)


class ObjectCheck:
    """The reconciler that checks objects, one page at a time. Each node with a bucket has one."""

    def __init__(
        self,
        host: GroupHost,
        metadata: MetadataState,
        reader: BucketReader,
        identity: BucketIdentity,
    ) -> None:
        self._host = host
        self._metadata = metadata
        self._reader = reader
        self._storage = reader.storage
        self._identity = identity
        self._checked: dict[RaftGroupId, _Checked] = {}
        self._former: dict[RaftGroupId, _Checked] = {}
        """The partitions for which this node was responsible until recently."""
        self._missing_keys: set[str] = set()
        self._keys: dict[str, str] = {}
        """The keys that objects use, each with this node's fingerprint of it, or empty if it lacks
        the key."""
        # By the monotonic clock: when the partitions were last listed, when the slow check and the
        # check of lost objects are due, and when the pause after a failure ends.
        self._listed_s = self._slow_s = self._lost_s = self._retry_s = 0.0
        self._slow_group = RaftGroupId(0)
        """The slow check continues with this Raft group, or the next higher one."""
        self._lost_turn = 0
        self._backoff = Backoff(_TICK_S, _SLOWEST_S)
        identity.keys_in_use = lambda: self._keys
        self._storage.on_lost = self._suspect

    def count_lost(self) -> int:
        """The objects that this node has missed, and whose records are still needed."""
        return sum(1 for checked in self._checked.values() for _ in checked.still_lost())

    async def check(self, group: RaftGroupId, page: int) -> tuple[PageFindings, int | None]:
        """Check the first page of a partition from ``page`` on. Returns the findings, and the next
        page or None.

        Raises:
            NotLeader: another node is responsible for the partition.
            Unavailable: the bucket has failed, or may not be the cluster's.
        """
        catalog = await self._newest_catalog(group)
        for _ in range(_ATTEMPTS):
            if catalog is None or not catalog.has_records or page > catalog.recent_page:
                return PageFindings(), None
            if not self._identity.is_confirmed:
                raise Unavailable(f"this node {self._identity.reason}")
            page = max(page, catalog.pages.start)
            findings = await check_page(self._reader, catalog, page)
            checked = catalog
            if findings.lost:
                # Objects also seem lost if a mount has disappeared, or if retention or an erasure
                # has removed them during the check.
                await self._identity.check_is_unchanged()
                catalog = await self._newest_catalog(group)
            if not findings.lost or _lists_the_same(catalog, checked):
                self._record(group, page, findings)
                return findings, page + 1 if page < checked.recent_page else None
        raise Unavailable("objects are being removed or replaced: try again")

    async def _newest_catalog(self, group: RaftGroupId) -> Catalog | None:
        """Return the catalog with all committed changes. Raises NotLeader."""
        kept = self._identity.kept.get(group)
        if kept is not None and self._identity.has_newest_files(group):
            return kept.catalog
        replica = self._host.replicas.get(group)
        if replica is None or not replica.serving or group == METADATA_GROUP:
            raise NotLeader("this node does not lead the partition")
        try:
            await replica.read_barrier()
        except (Closed, LogFenced) as error:
            raise NotLeader("this node does not lead the partition") from error
        return catalog_of(replica)

    def _record(self, group: RaftGroupId, page: int, findings: PageFindings) -> None:
        """Remember the result for a page, and log what has changed since its last check."""
        checked = self._checked.get(group)
        if checked is None:
            return  # the next turn finds the partition, and checks all of it
        known = {each.name for each in checked.lost.pop(page, ())}
        if findings.lost:
            checked.lost[page] = findings.lost
        new = [lost for lost in findings.lost if lost.name not in known]
        if new:
            _log.error("objects_lost", count=len(new), first=new[0].name, cause=new[0].cause)
        elif known and not findings.lost:
            _log.info("objects_found_again", group=group, page=page)
        # A key is known to be unused only if all objects could be read.
        before = checked.keys.get(page, {}) if findings.lost else {}
        checked.keys[page] = before | findings.key_ends
        self._missing_keys |= findings.missing_keys
        if findings.missing_keys or not findings.key_ends.keys() <= {"", *self._keys}:
            self._update_keys()

    def _suspect(self, group: RaftGroupId) -> None:
        """Begin a quick check, because a reader could not read an object of this partition."""
        checked = self._checked.get(group)
        if checked is not None and checked.quick_from is None and not checked.lost:
            checked.quick_from = 0

    # -- in the background -----------------------------------------------------------------------

    async def reconcile(self) -> float | None:
        """Take one turn. Returns the seconds until the next one, or None for the usual second."""
        now_s = self._host.clock.monotonic_s()
        if now_s >= self._listed_s + _TICK_S or not self._checked:
            self._listed_s = now_s
            self._follow_partitions(now_s)
            self._update_keys()
        if not self._identity.is_confirmed or now_s < self._retry_s:
            return None
        try:
            pause_s = await self._take_turn(now_s)
        except NotLeader:
            return None
        except Unavailable:
            self._retry_s = self._host.clock.monotonic_s() + self._backoff.next_s()
            return None
        self._backoff.reset()
        return pause_s

    def _follow_partitions(self, now_s: float) -> None:
        """Update the set of partitions that this node checks. A new term begins a quick check."""
        before = self._checked
        self._checked = {}
        for group, term, catalog in self._own_catalogs():
            checked = before.pop(group, None) or self._former.pop(group, None)
            if checked is None:
                checked = _Checked(term, catalog, now_s)
            elif checked.term != term:
                checked.term = term
                checked.quick_from = 0
            elif catalog.next_number > checked.catalog.next_number:
                self._note_own_upload(checked, catalog)
            checked.catalog = catalog
            checked.seen_s = now_s
            self._checked[group] = checked
        self._former = {
            group: checked
            for group, checked in (self._former | before).items()
            if now_s < checked.seen_s + _REMEMBERED_S and self._may_have_objects(group)
        }

    def _own_catalogs(self) -> Iterator[tuple[RaftGroupId, int, Catalog]]:
        """The group, term and catalog of each partition with objects that this node checks."""
        for group, replica in self._host.replicas.items():
            catalog = catalog_of(replica)
            if catalog is not None and catalog.has_records and replica.serving:
                yield group, replica.core.term, catalog
        for group, kept in self._identity.kept.loaded.items():
            catalog = kept.catalog
            if catalog and catalog.has_records and self._identity.has_newest_files(group):
                yield group, 0, catalog

    def _may_have_objects(self, group: RaftGroupId) -> bool:
        replica = self._host.replicas.get(group)
        catalog = None if replica is None else catalog_of(replica)
        if catalog is not None:
            return catalog.has_records
        return self._metadata.group(group) is not None or self._metadata.is_kept(group)

    def _note_own_upload(self, checked: _Checked, catalog: Catalog) -> None:
        """This node has uploaded objects, so its active key is in use, which needs no check."""
        ring = self._storage.config.keys
        if ring is not None and ring.active:
            ends = checked.keys.setdefault(catalog.recent_page, {})
            ends[ring.active] = catalog.recent[-1].next_offset

    def _update_keys(self) -> None:
        """Work out which keys are still needed for records that are not deleted, and
        report them."""
        ring = self._storage.config.keys
        names = {
            name
            for checked in (*self._checked.values(), *self._former.values())
            for page, ends in checked.keys.items()
            if page in checked.catalog.pages
            for name, next_offset in ends.items()
            if name and next_offset > checked.catalog.start_offset
        }
        self._missing_keys &= names
        keys = {
            name: "" if ring is None or name in self._missing_keys else fingerprint_of(ring, name)
            for name in sorted(names)
        }
        if keys != self._keys:
            self._keys = keys
            self._identity.update()

    async def _take_turn(self, now_s: float) -> float | None:
        """Make the checks that are due. Return the time until the next turn, if that is soon."""
        for group, checked in self._checked.items():
            if checked.quick_from is not None and now_s >= checked.quick_after_s:
                try:
                    findings, checked.quick_from = await self.check(group, checked.quick_from)
                except Unavailable:
                    # The store may refuse only this partition's objects, and for a long time.
                    checked.quick_after_s = now_s + _SLOWEST_S
                    raise
                self._slow_s = max(self._slow_s, now_s + self._request_interval_s())
                return max(findings.requests, 1) * _FASTEST_S
        if now_s >= self._lost_s:
            self._lost_s = now_s + _LOST_AGAIN_S
            await self._look_for_lost()
        if self._checked and now_s >= self._slow_s:
            requests = await self._continue_slowly()
            pause_s = max(requests, 1) * self._request_interval_s()
            self._slow_s = now_s + pause_s
            return min(pause_s, _TICK_S)
        return None

    def _request_interval_s(self) -> float:
        """The time for each request of the slow check. Within the two limits, a day has one request
        for each ``_BYTES_PER_DAILY_REQUEST`` of the checked partitions."""
        size_bytes = sum(each.catalog.size_bytes for each in self._checked.values())
        interval_s = _DAY_S * _BYTES_PER_DAILY_REQUEST / max(size_bytes, 1)
        return min(max(interval_s, _FASTEST_S), _SLOWEST_S)

    async def _continue_slowly(self) -> int:
        """Check the next page, and return the number of requests."""
        # The first Raft group from `_slow_group` on, or else the lowest one.
        group = min(self._checked, key=lambda each: (each < self._slow_group, each))
        checked = self._checked[group]
        # First, so that a partition whose check fails does not stop that of the others.
        self._slow_group = RaftGroupId(group + 1)
        findings, next_page = await self.check(group, checked.slow_from)
        checked.slow_from = next_page or 0
        if next_page is not None:
            self._slow_group = group
        return findings.requests

    async def _look_for_lost(self) -> None:
        """Check one page with lost objects, each time another one."""
        pages = [(group, page) for group, checked in self._checked.items() for page in checked.lost]
        if not pages:
            return
        self._lost_turn += 1
        group, page = pages[self._lost_turn % len(pages)]
        checked = self._checked[group]
        if page not in checked.catalog.pages:
            del checked.lost[page]
            return
        findings, _ = await self.check(group, page)
        self._lost_s += findings.requests * _LOST_REQUEST_S
        if not findings.lost:
            # An operator has probably brought back the others too.
            for each in self._checked.values():
                if each.lost and each.quick_from is None:
                    each.quick_from = min(each.lost)


def _lists_the_same(newer: Catalog | None, older: Catalog) -> bool:
    """Whether no object has been removed or replaced between the two."""
    if newer is None:
        return False
    return (newer.generation, newer.first_number) == (older.generation, older.first_number)
