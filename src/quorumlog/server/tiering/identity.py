"""Keeps track of which nodes can read the cluster's objects (docs/design/backups.md).

A node that was started with a wrong bucket would upload records where no other node finds them. So
a node changes nothing in a bucket before it knows that it is the cluster's, and the cluster gives
no replicas with objects to a node that could not read them.

:meth:`BucketIdentity.reconcile` repeats these steps, quickly after a change and then ever more
slowly:

1. It makes a *survey*: it asks the other running nodes for their reports.
2. It judges its own bucket by these reports
   (:mod:`quorumlog.server.tiering.recognition`). The *verdict* is right, wrong, or not
   known yet.
3. It sorts all nodes into those that are *confirmed*, *unconfirmed*, or *unfit* because of a
   *fault*: no bucket, another bucket, or a missing key.

The evidence is a node's *announcement*, a small object with the *token* of its process. Gossip has
that token too, and it changes with each start. The nodes of a cluster without object storage ask
nothing.

A node begins without a verdict. A failed request to the bucket changes no verdict::

    not known --> right    evidence shows that the bucket is the cluster's
    not known --> wrong    evidence shows that it is another one
    wrong     --> right    only evidence ends a fault, so "wrong" never becomes "not known"
    right --> not known    the node's announcement has disappeared, or a confirmed node's is missing

The results have two uses. Each upload or deletion first passes ``_check_may_change``, which needs
this node to be confirmed and without a fault. The placement of replicas asks
:meth:`BucketIdentity.access` about all nodes.

Every node runs this reconciler. A *catalog* lists the objects of one partition. A *key* here is an
encryption key, and its *fingerprint* tells two keys with the same name apart.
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
    report_of_older_node,
    unknown_partitions,
)
from quorumlog.server.tiering.registry import TOKEN_TAG, fingerprint_of
from quorumlog.types import METADATA_GROUP, NodeId, RaftGroupId

_log = get_logger(__name__)

_SETTLED_S: Final = 30.0
_UNSETTLED_S: Final = 5.0
"""The longest time between two surveys: while all running nodes have the bucket, and otherwise."""
_FIRST_RETRY_S: Final = 0.05
"""The time between the first two surveys after a change."""
_TICK_S: Final = 1.0
"""How often the reconciler looks for nodes that have started or stopped."""
_JUDGE_S: Final = 20.0
"""The time limit for the requests to the bucket that one verdict needs."""
_PATIENCE_S: Final = 10.0
"""For this time, a node without a verdict waits for the leaders of all partitions, and then for
the announcements of other nodes. An upload or a deletion waits as long for the verdict."""
_SETTLE_S: Final = 2.0
"""An operator's change waits for this time for nodes that have just started."""
_POLL_S: Final = 0.1
_VERIFIED_S: Final = 5.0
"""Before a change of the bucket, the node looks for its own announcement if it has not for this
time. Records would otherwise go into the empty folder under a mount that has disappeared."""


class BucketIdentity:
    """The reconciler with one node's knowledge of which nodes have the cluster's bucket.

    Attributes:
        kept: the catalogs of the deleted topics on this node.
        keys_in_use: returns the keys of the objects that this node has checked, by name, with their
            fingerprints. ``object_check.py`` replaces this function, which at first returns none.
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
        self._recognition = Recognition(host.node_id, metadata, storage)
        self._verdict = Verdict(reason="it has just started")
        self._waiting_since_s: float | None = None
        """Since when this node has been waiting for evidence. ``_PATIENCE_S`` counts from here."""
        self._others: dict[NodeId, BucketReport] = {}
        """The last reports of the other running nodes."""
        self._older: set[NodeId] = set()
        """Those of them that run release 0.3."""
        self._found_processes: dict[str, bool] = {}
        """For each other process that has announced itself: whether this node has found that in its
        own bucket. The others need this for their verdicts."""
        self._surveys = 0
        """The number of finished surveys, by which :meth:`settled_access` notices a new one."""
        self._verified_s = 0.0
        """When this node has last found its own announcement, by the monotonic clock."""
        self._access = BucketAccess()
        self._tokens: dict[NodeId, str | None] = {}
        """The running nodes at the last survey, with their tokens. None: it has no bucket."""
        self._is_needed = False
        """Whether a topic needs the bucket."""
        self._due_s = 0.0
        """When the next survey is due, by the monotonic clock."""
        self._backoff = Backoff(_FIRST_RETRY_S, _SETTLED_S)
        self._own = self._own_fault()
        """The fault of this node as of the last update."""
        storage.check_may_change = self._check_may_change
        metadata.on_change(self._metadata_changed)

    def _metadata_changed(self, change: Change) -> None:
        if isinstance(change, NodeChanged) and self._is_used():
            self.update()
            self._requeue()

    # -- what this node knows --------------------------------------------------------------------

    @property
    def is_confirmed(self) -> bool:
        """Whether this node has the cluster's bucket. It may still lack a key."""
        return self._verdict.is_right

    @property
    def is_usable(self) -> bool:
        """Whether this node has the cluster's bucket, and all keys of the objects."""
        return self.is_confirmed and self._own.fault is None

    @property
    def may_have_objects(self) -> bool:
        """Whether anything suggests that the cluster has a bucket, also before the first survey."""
        return self._is_used() or any(self._running_tokens().values())

    @property
    def fault(self) -> BucketFault | None:
        """What an operator has to correct on this node."""
        is_harmless = self._own.fault is BucketFault.NO_BUCKET and not self._is_needed
        return None if is_harmless else self._own.fault

    @property
    def reason(self) -> str:
        """Describes :attr:`fault`, or why the bucket is not confirmed, after the node's name."""
        if self._own.fault is not None:
            return self._own.reason
        return f"does not know yet whether its bucket is the cluster's: {self._verdict.reason}"

    def access(self) -> BucketAccess:
        """As of the last survey. A node that has joined since is unconfirmed."""
        return self._access

    async def settled_access(self) -> BucketAccess:
        """As :meth:`access`, after a new survey. It waits a moment for verdicts about nodes that
        have just started."""
        before = self._surveys
        with suppress(TimeoutError):
            async with asyncio.timeout(_SETTLE_S):
                while self._is_used() and (self._surveys == before or not self._has_all_verdicts()):
                    self.hurry()
                    await asyncio.sleep(_POLL_S)
        return self._access

    def has_newest_files(self, group: RaftGroupId) -> bool:
        """Whether this node has the newest files of a partition of a deleted topic, among the
        running nodes that have the bucket."""
        kept = self.kept.get(group)
        if kept is None:
            return False
        rivals = [
            (report.kept[group], node)
            for node, report in self._others.items()
            if group in report.kept and report.is_confirmed
        ]
        if not self.is_confirmed:
            return not rivals
        return all(rival < (kept.version, self._node_id) for rival in rivals)

    def report(self) -> BucketReport:
        """Return what this node answers to a survey. Until it is confirmed, the report also names
        the newest objects that it knows of, by which the right bucket can be recognised.
        """
        report = replace(
            self._own,
            token=self._storage.config.token,
            is_announced=self._recognition.is_announced,
            is_confirmed=self.is_confirmed,
            found_processes=self._found_processes,
            keys=self.keys_in_use(),
            kept={group: each.version for group, each in self.kept.loaded.items()},
        )
        if self.is_confirmed or not self._is_used():
            return report
        catalogs = dict(self._certain_catalogs())
        times_ms: dict[str, int] = {}
        for catalog in catalogs.values():
            times_ms.update(_newest_objects(catalog))
        newest = {name: times_ms[name] for name in newest_names(times_ms)}
        return replace(report, known_groups=catalogs.keys(), newest_objects=newest)

    def _certain_catalogs(self) -> Iterator[tuple[RaftGroupId, Catalog | None]]:
        """Yield the catalogs of the partitions that this node leads, and of deleted ones. That of a
        follower may list objects that have been removed since.
        """
        for group, replica in self._host.replicas.items():
            if group != METADATA_GROUP and replica.serving:
                yield group, catalog_of(replica)
        for group, kept in self.kept.loaded.items():
            if self._metadata.is_kept(group):
                yield group, kept.catalog

    async def check_is_unchanged(self) -> None:
        """Raise Unavailable unless the confirmed bucket is still the one that this node sees."""
        await self._verify(max_age_s=0.0)
        if not self.is_confirmed:
            raise Unavailable(f"this node {self.reason}")

    async def _check_may_change(self) -> None:
        """Return when this node may upload or delete. ``ObjectStorage`` calls this before it does.

        Raises:
            ConfigError: the node has a fault, which an operator has to correct.
            Unavailable: there is no verdict after ``_PATIENCE_S``.
        """
        if self._storage.config.bucket is None:
            raise ConfigError(NOT_CONFIGURED)
        await self._verify(max_age_s=_VERIFIED_S)
        deadline_s = self._host.clock.monotonic_s() + _PATIENCE_S
        while self._own.fault is None and not self.is_confirmed:
            if self._host.clock.monotonic_s() >= deadline_s:
                raise Unavailable(f"this node {self.reason}")
            await asyncio.sleep(_POLL_S)
        if self._own.fault is not None:
            raise ConfigError(f"nothing is uploaded or deleted, because this node {self.reason}")

    # -- surveys ---------------------------------------------------------------------------------

    def hurry(self) -> None:
        """Make the next survey now."""
        self._due_s = 0.0
        self._backoff.reset()
        self._requeue()

    async def reconcile(self) -> float | None:
        """Take the steps of the module if they are due. Return the seconds until the next call, or
        None if there is no hurry.
        """
        if not self._is_caught_up():
            return _POLL_S if self._storage.config.bucket is not None else None
        tokens = self._running_tokens()
        if tokens != self._tokens:
            # A node has started or stopped, so a survey is due at once.
            self._tokens = tokens
            self._due_s = 0.0
            self._backoff.reset()
            self._drop_outdated_reports()
            self.update()
        if self._is_used() or self.kept.loaded:
            await self.kept.update()
        now_s = self._host.clock.monotonic_s()
        if now_s < self._due_s:
            return min(self._due_s - now_s, _TICK_S)
        self._is_needed = self._is_bucket_needed()
        if not self._is_used():
            self._due_s = now_s + _UNSETTLED_S
            return None
        # A node that has just started may find a fault late, so the surveys slow down gradually.
        pause_s = self._backoff.next_s()
        self._due_s = now_s + pause_s
        await self._survey()
        self._is_needed = self._is_bucket_needed()
        self.update()
        self._surveys += 1
        if self._storage.config.bucket is not None:
            await self._judge_in_time()
            self.update()
        if self._access.unfit or not self._has_all_verdicts():
            self._due_s = min(self._due_s, now_s + _UNSETTLED_S)
        return min(pause_s, _TICK_S)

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
        self._others = {
            node: report
            for node, report in self._others.items()
            if node in self._tokens and report.token == (self._tokens[node] or "")
        }

    def _is_used(self) -> bool:
        """Whether a node has a bucket, or a topic needs one."""
        has_bucket = self._storage.config.bucket is not None
        return has_bucket or any(self._tokens.values()) or self._is_needed

    def _is_bucket_needed(self) -> bool:
        if self._access.groups_with_objects or self._groups_with_objects_here():
            return True
        return any(topic.config._is_tiered for topic in self._metadata.topics_with_records())

    def _groups_with_objects_here(self) -> set[RaftGroupId]:
        catalogs = {group: catalog_of(replica) for group, replica in self._host.replicas.items()}
        catalogs.update((group, kept.catalog) for group, kept in self.kept.loaded.items())
        return {group for group, each in catalogs.items() if each is not None and each.has_records}

    def _has_all_verdicts(self) -> bool:
        """Whether each node that runs now is either confirmed or unfit."""
        if not self._is_caught_up() or self._running_tokens() != self._tokens:
            return False
        return self._access.unconfirmed.keys().isdisjoint((self._node_id, *self._tokens))

    async def _survey(self) -> None:
        """Collect the reports of the other running nodes, and which partitions have objects."""
        with_objects = self._groups_with_objects_here()
        answers = await self._usage.of(list(self._tokens))
        for node, usage in answers.items():
            with_objects.update(group for group, size_bytes in usage.uploaded.items() if size_bytes)
            if usage.bucket is None:
                self._others[node] = report_of_older_node(self._tokens[node], usage.sizes.keys())
                self._older.add(node)
            else:
                self._others[node] = usage.bucket
                self._older.discard(node)
        self._drop_outdated_reports()
        if len(answers) < len(self._metadata.nodes()) - 1:
            # The nodes that have not answered may be the only ones that know.
            known = self._access.groups_with_objects
            with_objects.update(each for each in known if self._metadata.group(each) is not None)
        self._access = replace(self._access, groups_with_objects=with_objects)

    async def _judge_in_time(self) -> None:
        """Judge with a time limit. A bucket that fails or hangs leaves a verdict as it is."""
        try:
            async with asyncio.timeout(_JUDGE_S):
                await self._judge()
        except (Unavailable, StorageError, TimeoutError) as error:
            failure = Unavailable(str(error) or f"the bucket has not answered in {_JUDGE_S:g} s")
            if not isinstance(error, Unavailable):  # which its request has counted
                self._storage.failed(failure)
            if not self._verdict.is_right and not self._verdict.is_wrong:
                self._verdict = Verdict(reason=str(failure))

    async def _judge(self) -> None:
        """Step 2. A confirmed node checks that its verdict still holds. Any other seeks one."""
        await self._verify(max_age_s=_SETTLED_S)
        if self.is_confirmed:
            await self._look_for_others()
        # Not `else`: that search may have withdrawn the confirmation.
        if not self.is_confirmed:
            self._found_processes = {}
            own = self.report()
            verdict = await self._recognition.judge(own, self._others, self._awaited(own))
            # A fault ends only with proof, so that the problem does not come and go.
            if verdict.is_right or verdict.is_wrong or not self._verdict.is_wrong:
                self._verdict = verdict
            # The node has announced itself just now, so the next survey may bring new evidence.
            if self._recognition.is_announced and not own.is_announced:
                self._waiting_since_s = None
                self.hurry()
            # If the evidence for this verdict disappears, the node waits as after its start.
            if verdict.is_right or verdict.is_wrong:
                self._waiting_since_s = None
            if self.is_confirmed:
                self._backoff.reset()
                await self._look_for_others()

    async def _verify(self, max_age_s: float) -> None:
        """Withdraw the confirmation if the bucket has lost this node's announcement."""
        now_s = self._host.clock.monotonic_s()
        if not self.is_confirmed or now_s < self._verified_s + max_age_s:
            return
        if await self._recognition.is_unchanged():
            self._verified_s = now_s
        else:
            self._verdict = Verdict(reason="its announcement has disappeared from the bucket")
            self.hurry()

    async def _look_for_others(self) -> None:
        """At a confirmed node: look for the announcements of the other nodes in its bucket."""
        is_found_by_process: dict[str, bool] = {}
        for node, report in list(self._others.items()):
            if not report.is_announced:
                continue
            is_found = await self._recognition.has_announcement_of(node, report.token)
            is_found_by_process[process_of(node, report.token)] = is_found
            if report.is_confirmed and not is_found:
                # Two nodes that could not reach each other have confirmed different buckets.
                self._verdict = Verdict(reason="another node has confirmed another bucket")
        self._found_processes = is_found_by_process

    def _awaited(self, own: BucketReport) -> set[NodeId]:
        """The nodes from which evidence may come in a moment.

        A verdict without them could confirm a wrong bucket, only because this node was the first to
        start. After ``_PATIENCE_S`` none is awaited, so that a node that is down blocks no other.
        """
        now_s = self._host.clock.monotonic_s()
        if self._waiting_since_s is None:
            self._waiting_since_s = now_s
        if now_s >= self._waiting_since_s + _PATIENCE_S:
            return set()
        if not own.is_announced:
            # Any partition may have the newest objects, even if it uploads no more or is deleted.
            unknown = unknown_partitions(self._metadata, [own, *self._others.values()])
            unanswered = self._tokens.keys() - self._others.keys()
            return unanswered | {partition.replicas[0] for _, partition in unknown}
        awaited = {node for node in self._tokens if not _has_tried(self._others.get(node))}
        # In a new cluster, the first node that is registered is no majority.
        replica = self._host.replicas.get(METADATA_GROUP)
        voters = replica.core.members.voters if replica is not None else ()
        awaited.update(node for node in voters if self._metadata.node(node) is None)
        return awaited

    # -- verdicts --------------------------------------------------------------------------------

    def update(self) -> None:
        """Draw the conclusions from what is known. Call this when ``keys_in_use`` has changed."""
        before, self._own = self._own, self._own_fault()
        if self._own.fault is not BucketFault.NO_BUCKET and self._own != before:
            if self._own.fault is None:
                _log.info("bucket_usable_again")
            else:
                _log.error("bucket_unusable", error=f"this node {self._own.reason}")
        unfit: dict[NodeId, str] = {}
        unconfirmed: dict[NodeId, str] = {}
        reports = self._others | {self._node_id: replace(self._own, is_confirmed=self.is_confirmed)}
        for node in self._metadata.nodes():
            report = reports.get(node.id)
            name = names_of(self._metadata, [node.id])
            if report is not None and report.fault is not None:
                unfit[node.id] = f"{name} {report.reason}"
            elif report is None or not self._has_bucket(node.id, report):
                unconfirmed[node.id] = (
                    f"{name} has not found the cluster's bucket since its start: check that it "
                    "runs, and see `quorumlog cluster status`"
                )
        has_changed = unfit != self._access.unfit or unconfirmed != self._access.unconfirmed
        self._access = BucketAccess(unfit, unconfirmed, self._access.groups_with_objects)
        if has_changed:
            self._on_change()

    def _has_bucket(self, node: NodeId, report: BucketReport) -> bool:
        """A node of release 0.3 does not judge itself, so this node's search for its announcement
        decides.
        """
        if node in self._older:
            return self._found_processes.get(process_of(node, report.token), False)
        return report.is_confirmed

    def _own_fault(self) -> BucketReport:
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
        """Return the keys that objects use, and that this node lacks or has with other bytes. An
        empty fingerprint in a report means that the reporting node lacks the key itself.
        """
        ring = self._storage.config.keys
        missing = {name for name, fingerprint in self.keys_in_use().items() if not fingerprint}
        for report in self._others.values():
            for name, fingerprint in report.keys.items():
                own = fingerprint_of(ring, name) if ring and name in ring.names else None
                if own is None or fingerprint not in ("", own):
                    missing.add(name)
        return sorted(missing)


def _has_tried(report: BucketReport | None) -> bool:
    """Whether a node has announced itself or found a fault, so that waiting for it is of no use."""
    return report is not None and (report.is_announced or report.fault is not None)


def _newest_objects(catalog: Catalog | None) -> dict[str, int]:
    """The names of the last objects that have records, and the time of each."""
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
        # It was written with the first of them.
        times_ms[catalog.page_name(catalog.recent_page - 1)] = first.last_timestamp_ms
    return times_ms
