"""Checks that all nodes use the same bucket, and can decrypt its objects (docs/design/backups.md).

A node that was started with a wrong bucket would upload records where no other node finds them. Its
settings cannot show that, because one path can be a different folder on each machine. So each node
writes a small marker object to its bucket, its *announcement*, and looks there for the markers of
the other nodes. A marker has a token that is new for each start, and that the node also gossips.

Every node runs this loop, quickly after a change and then with a growing pause:

1. Poll the other running nodes for a ``BucketReport``.
2. Check this node's bucket against the reports. :mod:`.recognition` has the rules.
3. Publish a ``BucketAccess``, which lists the nodes that cannot read the objects, and those that
   have not confirmed their bucket yet.

Step 2 decides whether this node may upload and delete objects. Step 3 keeps the replicas of tiered
topics away from nodes that could not serve them. A cluster without object storage skips all steps.

The result of step 2 is a ``Verdict``, with these transitions::

    unknown --> right      the bucket is confirmed as the cluster's
    unknown --> wrong      it is another one
    wrong   --> right      never through "unknown", so that the alert does not flap
    right   --> unknown    this node's marker, or that of a confirmed node, is missing

A failed request to the bucket causes no transition.
"""

import asyncio
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Final

from quorumlog._base.runtime.backoff import Backoff
from quorumlog._base.runtime.logger import get_logger
from quorumlog.errors import ConfigError, StorageError, Unavailable
from quorumlog.replication.host import GroupHost
from quorumlog.server.metadata.bucket_access import BucketAccess
from quorumlog.server.metadata.events import Change, NodeChanged
from quorumlog.server.metadata.state import MetadataState, names_of
from quorumlog.server.partition.bucket.catalog import Catalog
from quorumlog.server.partition.bucket.storage import NOT_CONFIGURED, ObjectStorage
from quorumlog.server.partition.uploaded import catalog_of
from quorumlog.server.status.gossip_view import RUNNING, GossipView
from quorumlog.server.status.reports.bucket import BucketFault, BucketReport, process_of
from quorumlog.server.status.usage import UsageSurvey
from quorumlog.server.tiering.kept_catalogs import KeptCatalogs
from quorumlog.server.tiering.recognition import (
    NEWEST_OBJECTS,
    NO_BUCKET,
    Recognition,
    Verdict,
    newest_names,
    unknown_partitions,
)
from quorumlog.server.tiering.registry import TOKEN_TAG, fingerprint_of
from quorumlog.types import METADATA_GROUP, NodeId, RaftGroupId

_log = get_logger(__name__)

_MIN_POLL_INTERVAL_S: Final = 0.05
_MAX_POLL_INTERVAL_S: Final = 30.0
_UNHEALTHY_POLL_INTERVAL_S: Final = 5.0
"""The longest interval while a running node has a fault, or has not confirmed its bucket."""
_GOSSIP_INTERVAL_S: Final = 1.0
"""How often the loop looks for nodes that have started or stopped."""
_CHECK_TIMEOUT_S: Final = 20.0
"""For all requests to the bucket in step 2."""
_STARTUP_TIMEOUT_S: Final = 10.0
"""How long a node without a verdict waits for the leaders of all partitions, and then again for the
markers of other nodes. An upload or a deletion waits as long for the verdict."""
_ADMIN_WAIT_S: Final = 2.0
"""How long an operator's request waits for the verdicts of nodes that have just started."""
_RETRY_S: Final = 0.1
_MARKER_MAX_AGE_S: Final = 5.0
"""Before an upload or a deletion, the node reads its own marker again if the last read is older.
Records would otherwise go into the empty folder under a mount that has disappeared."""


class BucketIdentity:
    """One node's view of which nodes have the cluster's bucket, and the loop that updates it.

    Attributes:
        kept: the catalogs of the deleted topics on this node, which can still be undeleted.
        keys_in_use: returns the encryption keys of the objects that this node has checked, as a
            fingerprint for each name. ``object_check.py`` sets it.
    """

    def __init__(
        self,
        *,
        host: GroupHost,
        metadata: MetadataState,
        gossip: GossipView,
        storage: ObjectStorage,
        usage: UsageSurvey,
        is_caught_up: Callable[[], bool],
        requeue: Callable[[], None],
        on_change: Callable[[], None],
    ) -> None:
        """``requeue`` triggers :meth:`reconcile`. ``on_change`` is called after each new verdict
        about a node. ``is_caught_up`` tells whether this node has applied the metadata that was
        committed before its start."""
        self.kept = KeptCatalogs(host, metadata, storage, self.hurry)
        self.keys_in_use: Callable[[], Mapping[str, str]] = dict
        self._host = host
        self._node_id = host.node_id
        self._metadata = metadata
        self._gossip = gossip
        self._storage = storage
        self._usage = usage
        self._is_caught_up = is_caught_up
        self._requeue = requeue
        self._on_change = on_change

        # This node's bucket.
        self._recognition = Recognition(host.node_id, metadata, storage)
        self._verdict = Verdict(reason="it has just started")
        self._waiting_since_s: float | None = None
        """The start of ``_STARTUP_TIMEOUT_S``. All times are by the monotonic clock."""
        self._marker_read_s = 0.0
        """When this node has last read its own marker."""
        self._found_processes: dict[str, bool] = {}
        """Whether this bucket has the marker of each other process. Those need it for step 2."""

        # The other running nodes.
        self._tokens: dict[NodeId, str | None] = {}
        """Their tokens from gossip. None: that node has no bucket."""
        self._reports: dict[NodeId, BucketReport] = {}
        """Their last reports."""

        # The loop and its results.
        self._due_s = 0.0
        self._backoff = Backoff(_MIN_POLL_INTERVAL_S, _MAX_POLL_INTERVAL_S)
        self._poll_count = 0
        self._has_tiered_topic = False
        """Whether a topic uploads records, or has some in the bucket."""
        self._fault_report = self._find_fault()
        """A report with only this node's fault and its reason, as of the last :meth:`update`."""
        self._access = BucketAccess()

        storage.check_may_change = self._check_may_change
        metadata.on_change(self._metadata_changed)

    def _metadata_changed(self, change: Change) -> None:
        if isinstance(change, NodeChanged) and self._uses_object_storage():
            self.update()
            self._requeue()

    # -- the results -----------------------------------------------------------------------------

    @property
    def is_confirmed(self) -> bool:
        """Whether this node has the cluster's bucket. It may still lack a key."""
        return self._verdict.is_right

    @property
    def is_usable(self) -> bool:
        """Whether this node has the cluster's bucket, and all keys of the objects."""
        return self.is_confirmed and self._fault_report.fault is None

    @property
    def may_have_objects(self) -> bool:
        """Whether anything suggests that the cluster has a bucket, also before the first poll."""
        return self._uses_object_storage() or any(self._running_tokens().values())

    @property
    def fault(self) -> BucketFault | None:
        """What an operator has to correct on this node."""
        is_harmless = (
            self._fault_report.fault is BucketFault.NO_BUCKET and not self._has_tiered_topic
        )
        return None if is_harmless else self._fault_report.fault

    @property
    def reason(self) -> str:
        """Describes :attr:`fault`, or why the bucket is not confirmed, after the node's name."""
        if self._fault_report.fault is not None:
            return self._fault_report.reason
        return f"does not know yet whether its bucket is the cluster's: {self._verdict.reason}"

    def access(self) -> BucketAccess:
        """As of the last poll. A node that has joined since is unconfirmed."""
        return self._access

    async def settled_access(self) -> BucketAccess:
        """As :meth:`access`, but after a new poll, and a short wait for nodes that have just
        started."""
        polls_before = self._poll_count
        with suppress(TimeoutError):
            async with asyncio.timeout(_ADMIN_WAIT_S):
                while self._uses_object_storage():
                    if self._poll_count > polls_before and self._has_all_verdicts():
                        break
                    self.hurry()
                    await asyncio.sleep(_RETRY_S)
        return self._access

    def has_newest_files(self, group: RaftGroupId) -> bool:
        """Whether this node has the newest replica of a partition of a deleted topic, among the
        running nodes that have confirmed their bucket. The higher node id wins a tie."""
        kept = self.kept.get(group)
        if kept is None:
            return False
        rivals = [
            (report.kept[group], node)
            for node, report in self._reports.items()
            if group in report.kept and report.is_confirmed
        ]
        if not self.is_confirmed:
            return not rivals
        return all(rival < (kept.version, self._node_id) for rival in rivals)

    def report(self) -> BucketReport:
        """Return this node's answer to a poll. Until its bucket is confirmed, that also names the
        newest objects that it knows of: the right bucket has them."""
        report = replace(
            self._fault_report,
            token=self._storage.config.token,
            is_announced=self._recognition.is_announced,
            is_confirmed=self.is_confirmed,
            found_processes=self._found_processes,
            keys=self.keys_in_use(),
            kept={group: each.version for group, each in self.kept.loaded.items()},
        )
        if self.is_confirmed or not self._uses_object_storage():
            return report
        catalogs = dict(self._current_catalogs())
        times_ms: dict[str, int] = {}
        for catalog in catalogs.values():
            times_ms.update(_newest_objects(catalog))
        newest = {name: times_ms[name] for name in newest_names(times_ms)}
        return replace(report, known_groups=catalogs.keys(), newest_objects=newest)

    def _current_catalogs(self) -> Iterator[tuple[RaftGroupId, Catalog | None]]:
        """Yield the catalogs, or lists of objects, of the partitions that this node leads and of
        deleted ones. A follower's catalog may list objects that have been removed since."""
        for group, replica in self._host.replicas.items():
            if group != METADATA_GROUP and replica.serving:
                yield group, catalog_of(replica)
        for group, kept in self.kept.loaded.items():
            if self._metadata.is_kept(group):
                yield group, kept.catalog

    async def check_is_unchanged(self) -> None:
        """Raise Unavailable unless the confirmed bucket is still the one that this node sees."""
        await self._check_own_marker(max_age_s=0.0)
        if not self.is_confirmed:
            raise Unavailable(f"this node {self.reason}")

    async def _check_may_change(self) -> None:
        """Return when this node may upload or delete. ``ObjectStorage`` calls this before it does.

        Raises:
            ConfigError: the node has a fault, which an operator has to correct.
            Unavailable: there is no verdict after ``_STARTUP_TIMEOUT_S``.
        """
        if self._storage.config.bucket is None:
            raise ConfigError(NOT_CONFIGURED)
        await self._check_own_marker(max_age_s=_MARKER_MAX_AGE_S)
        deadline_s = self._host.clock.monotonic_s() + _STARTUP_TIMEOUT_S
        while self._fault_report.fault is None and not self.is_confirmed:
            if self._host.clock.monotonic_s() >= deadline_s:
                raise Unavailable(f"this node {self.reason}")
            await asyncio.sleep(_RETRY_S)
        if self._fault_report.fault is not None:
            raise ConfigError(f"nothing is uploaded or deleted, because this node {self.reason}")

    # -- the loop --------------------------------------------------------------------------------

    def hurry(self) -> None:
        """Run the three steps now."""
        self._reset_interval()
        self._requeue()

    def _reset_interval(self) -> None:
        self._due_s = 0.0
        self._backoff.reset()

    async def reconcile(self) -> float | None:
        """Run the three steps if they are due. Return the seconds until the next call, or None for
        the caller's usual interval."""
        if not self._is_caught_up():
            return _RETRY_S if self._storage.config.bucket is not None else None
        self._notice_starts_and_stops()
        if self._uses_object_storage() or self.kept.loaded:
            await self.kept.update()
        now_s = self._host.clock.monotonic_s()
        if now_s < self._due_s:
            return min(self._due_s - now_s, _GOSSIP_INTERVAL_S)
        self._has_tiered_topic = self._find_tiered_topic()
        if not self._uses_object_storage():
            self._due_s = now_s + _UNHEALTHY_POLL_INTERVAL_S
            return None
        # A node that has just started may find a fault late, so the interval grows gradually.
        interval_s = self._backoff.next_s()
        self._due_s = now_s + interval_s
        await self._run_steps()
        if self._access.unfit or not self._has_all_verdicts():
            self._due_s = min(self._due_s, now_s + _UNHEALTHY_POLL_INTERVAL_S)
        return min(interval_s, _GOSSIP_INTERVAL_S)

    async def _run_steps(self) -> None:
        await self._poll_nodes()
        self._has_tiered_topic = self._find_tiered_topic()
        # The reports are published at once, because a bucket that hangs delays step 2.
        self.update()
        self._poll_count += 1
        if self._storage.config.bucket is not None:
            await self._check_bucket()
            self.update()

    def _notice_starts_and_stops(self) -> None:
        tokens = self._running_tokens()
        if tokens != self._tokens:
            self._tokens = tokens
            self._reset_interval()
            self._drop_outdated_reports()
            self.update()

    def _running_tokens(self) -> dict[NodeId, str | None]:
        """Return the other running nodes, each with its token, or None if it has no bucket."""
        claims = self._gossip.claims()
        return {
            node.id: claims[node.id][0].tags.get(TOKEN_TAG)
            for node in self._metadata.nodes()
            if node.id != self._node_id and node.id in claims
            if claims[node.id][0].state in RUNNING
        }

    def _drop_outdated_reports(self) -> None:
        """Forget the reports of processes that have ended. After a restart, a node may have other
        settings.
        """
        self._reports = {
            node: report
            for node, report in self._reports.items()
            if node in self._tokens and report.token == (self._tokens[node] or "")
        }

    def _uses_object_storage(self) -> bool:
        """Whether a node has a bucket, or a topic needs one."""
        has_bucket = self._storage.config.bucket is not None
        return has_bucket or any(self._tokens.values()) or self._has_tiered_topic

    def _find_tiered_topic(self) -> bool:
        if self._access.groups_with_objects or self._groups_with_objects_here():
            return True
        return any(topic.config._is_tiered for topic in self._metadata.topics_with_records())

    def _groups_with_objects_here(self) -> set[RaftGroupId]:
        catalogs = {group: catalog_of(replica) for group, replica in self._host.replicas.items()}
        catalogs.update((group, kept.catalog) for group, kept in self.kept.loaded.items())
        return {group for group, each in catalogs.items() if each is not None and each.has_records}

    def _has_all_verdicts(self) -> bool:
        """Whether each node that runs now has confirmed its bucket, or has a fault."""
        if not self._is_caught_up() or self._running_tokens() != self._tokens:
            return False
        return self._access.unconfirmed.keys().isdisjoint((self._node_id, *self._tokens))

    # -- step 1: poll the other nodes ------------------------------------------------------------

    async def _poll_nodes(self) -> None:
        """Collect the reports of the other running nodes, and which partitions have objects."""
        with_objects = self._groups_with_objects_here()
        answers = await self._usage.of(list(self._tokens))
        for node, usage in answers.items():
            with_objects.update(group for group, size_bytes in usage.uploaded.items() if size_bytes)
            if usage.bucket is not None:
                self._reports[node] = usage.bucket
        self._drop_outdated_reports()
        if len(answers) < len(self._metadata.nodes()) - 1:
            # The nodes that have not answered may be the only ones that know.
            known = self._access.groups_with_objects
            with_objects.update(each for each in known if self._metadata.group(each) is not None)
        self._access = replace(self._access, groups_with_objects=with_objects)

    # -- step 2: check this node's bucket --------------------------------------------------------

    async def _check_bucket(self) -> None:
        """Update the verdict. A bucket that fails or hangs stays right or wrong, as it was."""
        try:
            async with asyncio.timeout(_CHECK_TIMEOUT_S):
                await self._check_own_marker(max_age_s=_MAX_POLL_INTERVAL_S)
                if self.is_confirmed:
                    await self._check_other_markers()
                # Not `else`: that search may have withdrawn the confirmation.
                if not self.is_confirmed:
                    await self._try_to_confirm()
        except (Unavailable, StorageError, TimeoutError) as error:
            reason = str(error) or f"the bucket has not answered in {_CHECK_TIMEOUT_S:g} s"
            if not isinstance(error, Unavailable):  # which its request has counted
                self._storage.failed(Unavailable(reason))
            if not _is_known(self._verdict):
                self._verdict = Verdict(reason=reason)

    async def _try_to_confirm(self) -> None:
        self._found_processes = {}
        own = self.report()
        verdict = await self._recognition.judge(own, self._reports, self._nodes_to_wait_for(own))
        if _is_known(verdict):
            self._verdict = verdict
            # If the verdict is ever withdrawn, the node waits as after its start.
            self._waiting_since_s = None
        elif not self._verdict.is_wrong:
            self._verdict = verdict
        has_just_announced = self._recognition.is_announced and not own.is_announced
        if has_just_announced:
            # The other nodes can find the marker now, and their next reports will say so.
            self._waiting_since_s = None
            self.hurry()
        if self.is_confirmed:
            self._backoff.reset()
            await self._check_other_markers()

    async def _check_own_marker(self, max_age_s: float) -> None:
        """Withdraw the confirmation if the bucket has lost this node's marker. Does nothing if
        the marker was read within ``max_age_s``."""
        now_s = self._host.clock.monotonic_s()
        if not self.is_confirmed or now_s < self._marker_read_s + max_age_s:
            return
        if await self._recognition.is_unchanged():
            self._marker_read_s = now_s
        else:
            self._verdict = Verdict(reason="its announcement has disappeared from the bucket")
            self.hurry()

    async def _check_other_markers(self) -> None:
        """At a confirmed node: look for the markers of the other nodes in its bucket."""
        is_found_by_process: dict[str, bool] = {}
        for node, report in list(self._reports.items()):
            if not report.is_announced:
                continue
            is_found = await self._recognition.has_announcement_of(node, report.token)
            is_found_by_process[process_of(node, report.token)] = is_found
            if report.is_confirmed and not is_found:
                # Two nodes that could not reach each other have confirmed different buckets.
                self._verdict = Verdict(reason="another node has confirmed another bucket")
        self._found_processes = is_found_by_process

    def _nodes_to_wait_for(self, own: BucketReport) -> set[NodeId]:
        """The nodes whose reports or markers step 2 has to wait for.

        Without them, a node could confirm a wrong bucket only because it was the first to start.
        After ``_STARTUP_TIMEOUT_S`` there are none, so that a node that is down blocks no other.
        """
        now_s = self._host.clock.monotonic_s()
        if self._waiting_since_s is None:
            self._waiting_since_s = now_s
        if now_s >= self._waiting_since_s + _STARTUP_TIMEOUT_S:
            return set()
        if not own.is_announced:
            # Any partition may have the newest objects, even if it uploads no more or is deleted.
            unknown = unknown_partitions(self._metadata, [own, *self._reports.values()])
            unanswered = self._tokens.keys() - self._reports.keys()
            return unanswered | {partition.replicas[0] for _, partition in unknown}
        awaited = {
            node for node in self._tokens if not _has_marker_or_fault(self._reports.get(node))
        }
        # In a new cluster, the first node that is registered is no majority.
        replica = self._host.replicas.get(METADATA_GROUP)
        voters = replica.core.members.voters if replica is not None else ()
        awaited.update(node for node in voters if self._metadata.node(node) is None)
        return awaited

    # -- step 3: publish the results -------------------------------------------------------------

    def update(self) -> None:
        """Compute :attr:`fault` and :meth:`access` again. Also call this when the result of
        ``keys_in_use`` has changed."""
        self._update_own_fault()
        self._update_access()

    def _update_own_fault(self) -> None:
        before = self._fault_report
        self._fault_report = self._find_fault()
        if self._fault_report == before or self._fault_report.fault is BucketFault.NO_BUCKET:
            return
        if self._fault_report.fault is None:
            _log.info("bucket_usable_again")
        else:
            _log.error("bucket_unusable", error=f"this node {self._fault_report.reason}")

    def _update_access(self) -> None:
        unfit: dict[NodeId, str] = {}
        unconfirmed: dict[NodeId, str] = {}
        reports = self._reports | {
            self._node_id: replace(self._fault_report, is_confirmed=self.is_confirmed)
        }
        for node in self._metadata.nodes():
            report = reports.get(node.id)
            name = names_of(self._metadata, [node.id])
            if report is not None and report.fault is not None:
                unfit[node.id] = f"{name} {report.reason}"
            elif report is None or not report.is_confirmed:
                unconfirmed[node.id] = (
                    f"{name} has not found the cluster's bucket since its start: check that it "
                    "runs, and see `quorumlog cluster status`"
                )
        has_changed = unfit != self._access.unfit or unconfirmed != self._access.unconfirmed
        self._access = BucketAccess(unfit, unconfirmed, self._access.groups_with_objects)
        if has_changed:
            self._on_change()

    def _find_fault(self) -> BucketReport:
        """Return a report with only the fault of this node and its reason, or an empty one."""
        if self._storage.config.bucket is None:
            return BucketReport(fault=BucketFault.NO_BUCKET, reason=NO_BUCKET)
        if self._verdict.is_wrong:
            return BucketReport(fault=BucketFault.OTHER_BUCKET, reason=self._verdict.reason)
        missing = self._missing_keys()
        if not missing:
            return BucketReport()
        return BucketReport(
            fault=BucketFault.MISSING_KEY,
            reason=f"is missing the key {missing[0]!r}, with which objects in the bucket are "
            "encrypted: start it with a key file that has this key",
        )

    def _missing_keys(self) -> list[str]:
        """Return the encryption keys of objects that this node is missing, or has with another
        fingerprint. An empty fingerprint means that the reporting node is missing the key too."""
        ring = self._storage.config.keys
        missing = {name for name, fingerprint in self.keys_in_use().items() if not fingerprint}
        for report in self._reports.values():
            for name, fingerprint in report.keys.items():
                own = fingerprint_of(ring, name) if ring and name in ring.names else None
                if own is None or fingerprint not in ("", own):
                    missing.add(name)
        return sorted(missing)


def _is_known(verdict: Verdict) -> bool:
    return verdict.is_right or verdict.is_wrong


def _has_marker_or_fault(report: BucketReport | None) -> bool:
    """Whether there is no reason to wait for the node that has sent ``report``."""
    return report is not None and (report.is_announced or report.fault is not None)


def _newest_objects(catalog: Catalog | None) -> dict[str, int]:
    """The names of a partition's last objects, each with the time of its last record."""
    if catalog is None:
        return {}
    numbered = list(enumerate(catalog.recent, catalog.next_number - len(catalog.recent)))
    times_ms = {
        catalog.object_name(number, extent): extent.last_timestamp_ms
        for number, extent in numbered[-NEWEST_OBJECTS:]
        if extent.next_offset > catalog.start_offset
    }
    first = catalog.recent[0]
    has_page = (
        catalog.recent_page > catalog.pages.start and first.base_offset > catalog.start_offset
    )
    if has_page and len(numbered) < NEWEST_OBJECTS:
        # The catalog's last page in the bucket was written with the first of these objects.
        times_ms[catalog.page_name(catalog.recent_page - 1)] = first.last_timestamp_ms
    return times_ms
