"""The rules by which a node finds problems in its own metrics.

Many operators have no Prometheus, so ``quorumlog cluster status`` must show what its alerts would.
Each alert of ``monitoring/alerts.yml`` about one node therefore has a *condition* here, with the
same limits: a function that reads the node's metrics, and yields a :class:`Finding` for each case.
``tests/server/node/metrics/test_conditions.py`` gives the alert and the condition the same series.
The rules about the whole cluster are in ``client/admin/problems.py``, and that about open
transactions in ``api/admin/open_transactions.py``. ``api/admin/cluster_status.py`` has those that
need the reports of several nodes, and that about two replicas.

``problems.py`` calls :func:`problems_of`. :data:`CONDITIONS` at the end lists all conditions.

``History`` has the present values of the metrics, and earlier ones for the families in
:data:`OVER_TIME`. Beyond a limit on the number of names, a metric has one series with the label
``OTHER`` for all further names.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from itertools import islice
from statistics import linear_regression
from typing import Final, NamedTuple

from quorumlog._base.quoting import command_line, escaped
from quorumlog._base.runtime.budgets import MIN_TOTAL_BYTES
from quorumlog._base.runtime.lifetimes import Lifetime
from quorumlog._base.runtime.metrics import OTHER, Family, Labels
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.protocol.names import MAX_GROUP_CHARACTERS
from quorumlog.protocol.wire_errors import clip
from quorumlog.server.node.metrics import families as f
from quorumlog.server.node.metrics.history import History
from quorumlog.server.node.metrics.limits import LIMITS, NEAR_SHARE
from quorumlog.server.partition.transaction_values import MANY_ABORTED, MAX_ABORTED
from quorumlog.server.status.reports.usage import HANGING_FLUSH_S, MIN_FREE_BYTES

MAX_PER_CONDITION: Final = 5
"""A node reports this number of findings of one condition, and then says that there are more. For
groups, queues and checkpoints, these are the worst ones."""

OVER_TIME: Final = (
    *(f.LEADER_CHANGES, f.REQUEST_ERRORS, f.FLUSH_DURATION, f.DISK_FREE, f.LOOP_DELAY),
    *(f.CORRUPTIONS, f.CLEANING_FAILURES, f.OBJECT_FAILURES, f.SCRAPE_FAILURES),
)
"""The families whose earlier values the conditions need."""

SERVER_ERRORS: Final = (
    *("INTERNAL", "INVARIANT_VIOLATION", "OUTCOME_UNKNOWN", "OVERLOADED"),
    *("LOG_FENCED", "STORAGE_ERROR", "CORRUPT", "TABLE_FULL"),
)
"""The reasons of failed requests that point to the node, and not to a mistake of the client."""

_ERASURE_OBSTACLES: Final = {
    "compact": (
        "cleanup compact does nothing while a partition has records there",
        "Copy the records to a new topic with cleanup compact, or change the cleanup to delete.",
    ),
    "replicas": (
        "erasure waits for a replica that has not removed them from its disk",
        "Start or replace the nodes that are down, and free space on full disks.",
    ),
    "objects": (
        "erasure cannot read, write or remove objects",
        "See object_storage_failed and erasure_failed in the log of the partition's leader, and "
        "free space there if its disk is full.",
    ),
    "folder": (
        "the folder {folder} of an earlier cluster still has them",
        "Remove that folder from the bucket when no other cluster and no node backup needs it. "
        "This partition has copied all its objects.",
    ),
}
"""By the cause in the metric: what is wrong, and what to do."""

_MINUTE_S: Final = 60
_HOUR_S: Final = 3600

# The limits of the alerts. A greater value is a problem.
_MAX_ELECTIONS: Final = 5
_MAX_ERRORS_PER_S: Final = 0.1
_MAX_CLOCK_OFFSET_S: Final = 5
_MAX_SHARE_OF_FILES: Final = 0.9
_MAX_SHARE_OF_MEMORY: Final = 0.85
_MAX_SHARE_OF_SLOW_FLUSHES: Final = 0.01
_MAX_LOOP_STALLS: Final = 30
_MAX_LAG_S: Final = 10 * _MINUTE_S

_AMPLE_FREE_SHARE: Final = 0.3
"""A disk with this share of free space is no problem, however fast it fills."""
_NO_FREE_SHARE: Final = 0.01


class LatePurge(NamedTuple):
    """A partition with too many ``aborted`` transactions, and the names of the ``nodes`` for whose
    replicas its purge waits."""

    partition: str
    aborted: int
    nodes: Sequence[str]


@dataclass(frozen=True, slots=True)
class NodeFacts:
    """What the conditions know of a node.

    Attributes:
        wall_s: the present time, in seconds since 1970.
        refusal: why the node does not use its present files for TLS.
        bucket_fault: what is wrong with its object storage, then a colon and the remedy.
        waiting_moves: why moves of partitions wait, by the name of the partition.
        late_purges: the worst partition of each topic, by the topic's label in the metrics.
        damaged: the way out for each damaged only copy, by the name of the partition.
        quarantined: a description and an action for each folder of quarantined files that stay.
        repairs: what it has repaired in the last hour, worded to follow its name.
        unreadable: the errors that no repair helps, by the name of the partition.
        other_clusters: a message and an action for each node of another cluster.
    """

    id: str
    name: str
    metrics: History
    wall_s: float
    refusal: str = ""
    bucket_fault: str = ""
    waiting_moves: Mapping[str, str] = field(default_factory=dict, kw_only=True)
    late_purges: Mapping[str, LatePurge] = field(default_factory=dict, kw_only=True)
    damaged: Mapping[str, str] = field(default_factory=dict, kw_only=True)
    quarantined: Sequence[tuple[str, str]] = field(default=(), kw_only=True)
    repairs: Sequence[str] = field(default=(), kw_only=True)
    unreadable: Mapping[str, str] = field(default_factory=dict, kw_only=True)
    other_clusters: Sequence[tuple[str, str]] = field(default=(), kw_only=True)


class Finding(NamedTuple):
    """One case of a condition.

    Attributes:
        message, action: what is wrong, and what the operator should do.
        of_node: False if the finding is not about this node, so that several nodes may report it.
            Their texts must then be equal, so that the status shows it once.
        group, topic: the consumer group, queue or checkpoint, and the topic that it is about.
    """

    message: str
    action: str
    of_node: bool = True
    group: str = ""
    topic: str = ""


def problems_of(node: NodeFacts) -> list[pb.Problem]:
    """Apply all conditions to ``node``, and return what they find, the critical problems first."""
    problems = []
    for name, (severity, condition) in CONDITIONS.items():
        # One finding more than is shown tells whether there are further ones.
        findings = list(islice(condition(node), MAX_PER_CONDITION + 1))
        if len(findings) > MAX_PER_CONDITION:
            findings[-1] = Finding(
                f"{node.name} has found more problems of this kind",
                "Solve the others first, or see the metrics of the node.",
            )
        problems += [
            pb.Problem(
                name=name,
                severity=severity,
                message=clip(finding.message),
                action=finding.action,
                node=node.id if finding.of_node else "",
                group=finding.group,
                topic=finding.topic,
            )
            for finding in findings
        ]
    return problems


def _risen(node: NodeFacts, family: Family, window_s: float) -> list[Labels]:
    """Return the labels of the series of a counter that have risen in the last ``window_s``."""
    increase = node.metrics.increase(family, window_s)
    return [labels for labels, count in increase.items() if count > 0]


# -- the node ----------------------------------------------------------------------------------


def _not_ready(node: NodeFacts) -> Iterator[Finding]:
    # Not `value`, which would also be 0 if the metric is missing.
    if node.metrics.series(f.READY).get(()) == 0:
        yield Finding(
            f"{node.name} is not ready for clients",
            "Check that it can connect to a majority of the voters, and see its log.",
        )


def _frequent_elections(node: NodeFacts) -> Iterator[Finding]:
    count = node.metrics.increase(f.LEADER_CHANGES, 15 * _MINUTE_S)[("metadata",)]
    if count > _MAX_ELECTIONS:
        yield Finding(
            f"{node.name} has seen {count:,} new leaders of the metadata in the last 15 minutes",
            "Check CPU, disks and network, or raise election_timeout_ms.",
        )


def _requests_fail(node: NodeFacts) -> Iterator[Finding]:
    window_s = 5 * _MINUTE_S
    counts = Counter[str]()
    for (_method, reason), count in node.metrics.increase(f.REQUEST_ERRORS, window_s).items():
        counts[reason] += count
    for reason, count in counts.most_common():
        if reason in SERVER_ERRORS and count / window_s > _MAX_ERRORS_PER_S:
            yield Finding(
                f"{node.name} has failed {count:,} requests with {reason} in the last 5 minutes",
                "See its log, and this reason in the error reference.",
            )


def _loop_blocked(node: NodeFacts) -> Iterator[Finding]:
    delays = node.metrics.increase(f.LOOP_DELAY, 5 * _MINUTE_S)
    count = delays[("+Inf",)] - delays[("0.1",)]
    if count > _MAX_LOOP_STALLS:
        yield Finding(
            f"the event loop of {node.name} was over 100 ms late {count:,} times in the last 5 "
            "minutes",
            "See the event loop_blocked in its log, and check that it has enough CPU and memory.",
        )


def _clocks_disagree(node: NodeFacts) -> Iterator[Finding]:
    for (peer,), ahead_s in node.metrics.series(f.CLOCK_OFFSET).items():
        if abs(ahead_s) > _MAX_CLOCK_OFFSET_S:
            # The names are sorted, so that both nodes report the same text.
            yield Finding(
                f"the clocks of {' and '.join(sorted((node.name, peer)))} differ by more than 5 s",
                "Synchronize the clocks of all nodes.",
                of_node=False,
            )


def _open_files(node: NodeFacts) -> Iterator[Finding]:
    used = node.metrics.value(f.OPEN_FDS)
    limit = node.metrics.value(f.MAX_FDS)
    if used > _MAX_SHARE_OF_FILES * limit:
        yield Finding(
            f"{node.name} has {used:,.0f} open files, and its limit is {limit:,.0f}",
            "Raise the limit, and restart the node.",
        )


def _low_memory(node: NodeFacts) -> Iterator[Finding]:
    used, limit = node.metrics.value(f.MEMORY), node.metrics.value(f.MEMORY_LIMIT)
    total = node.metrics.value(f.MEMORY_TOTAL)
    # The smallest total is not the operator's choice, and a calm node needs much less.
    if limit and total > max(limit, MIN_TOTAL_BYTES):
        yield Finding(
            f"{node.name} sizes its buffers for {total / 2**20:,.0f} MiB of memory, but has only "
            f"{limit / 2**20:,.0f} MiB",
            "Lower memory_bytes, or give its container or machine more memory, and restart the "
            "node. It may be killed under load.",
        )
    if not (limit and used > _MAX_SHARE_OF_MEMORY * limit):
        return
    message = (
        f"{node.name} uses {used / 2**20:,.0f} MiB of memory, and has {limit / 2**20:,.0f} MiB"
    )
    tables = node.metrics.series(f.TABLE_MEMORY)
    if (table_bytes := sum(tables.values())) >= 2**20:
        (largest,) = max(tables, key=tables.__getitem__)
        message += f"; its tables take about {table_bytes / 2**20:,.0f} MiB"
        message += "" if largest == OTHER else f", and {largest} is the largest"
    yield Finding(
        message,
        "Give its container or machine more memory, raise memory_bytes if it is set, and restart "
        "the node. No budget bounds its tables, partitions and connections.",
    )


def _near_limit(node: NodeFacts) -> Iterator[Finding]:
    near = []
    for labels, used in node.metrics.series(f.LIMIT_USED).items():
        maximum = node.metrics.value(f.LIMIT_MAXIMUM, *labels)
        if used and used >= NEAR_SHARE * maximum:
            near.append((used / max(maximum, 1), maximum, labels))
    for share, maximum, (key, name) in sorted(near, reverse=True):
        what, then, action = (text.format(name=name) for text in LIMITS[key])
        limit = f"the limit of {maximum:,.0f} {what}"
        message = f"{limit} is reached, so {then}"
        if share < 1:
            message = f"{int(100 * share)} % of {limit} is used; when it is reached, {then}"
        yield Finding(message, action, of_node=False)


def _metrics_incomplete(node: NodeFacts) -> Iterator[Finding]:
    for (part,) in _risen(node, f.SCRAPE_FAILURES, 10 * _MINUTE_S):
        yield Finding(
            f"{node.name} could not measure its {part} at least once in the last 10 minutes, so "
            "problems may be missing",
            "See the event metrics_incomplete in its log.",
        )


# -- its disk ----------------------------------------------------------------------------------


def _disk_full(node: NodeFacts) -> Iterator[Finding]:
    if node.metrics.value(f.DISK_FULL):
        action = (
            "Free space, lower the retention of topics, or purge those in `quorumlog topic list "
            "--deleted` that you do not need."
        )
        if kept_bytes := node.metrics.value(f.QUARANTINED_BYTES, "kept"):
            action += (
                f" Quarantined files take {kept_bytes / 2**20:,.1f} MiB: the problem "
                "QuarantinedFiles says how to delete them."
            )
        if waiting_bytes := node.metrics.value(f.QUARANTINED_BYTES, "waiting"):
            action += (
                f" The node deletes {waiting_bytes / 2**20:,.1f} MiB of quarantined files as its "
                "replicas catch up, so start the other nodes if they are down."
            )
        yield Finding(f"{node.name} refuses records, because its disk is full", action)


def _disk_fills_up(node: NodeFacts) -> Iterator[Finding]:
    free = node.metrics.value(f.DISK_FREE)
    size = node.metrics.value(f.DISK_SIZE)
    if free >= _AMPLE_FREE_SHARE * size or node.metrics.value(f.DISK_FULL):
        return
    if free < min(MIN_FREE_BYTES, _NO_FREE_SHARE * size):
        # A disk that another program has filled has no trend, and an idle node does not notice it.
        yield Finding(f"the disk of {node.name} has no free space", "Free space, or add some.")
        return
    # The times are in seconds from now, so earlier ones are negative.
    times_s, free_bytes = zip(*node.metrics.course(f.DISK_FREE), strict=True)
    # The alert waits for 15 minutes too. A shorter course is no trend.
    if times_s[0] > -15 * _MINUTE_S:
        return
    trend = linear_regression(times_s, free_bytes)
    # The present is at time 0, so the intercept is the free space now.
    if trend.intercept + trend.slope * 6 * _HOUR_S < 0:
        yield Finding(
            f"the disk of {node.name} has {free / size:.0%} free space, and will be full within "
            "six hours",
            "Lower the retention of topics, or add space.",
        )


def _moves_wait(node: NodeFacts) -> Iterator[Finding]:
    if count := node.metrics.value(f.WAITING_MOVES):
        message = f"{count:,.0f} moves of partitions that {node.name} leads wait"
        cancel = "quorumlog cluster cancel-moves"
        if node.waiting_moves:
            name, obstacle = min(node.waiting_moves.items())
            arguments = name.split("/")
            cancel = command_line(cancel + " {}" * len(arguments), *arguments)
            first = f"the move of {name} waits, because {obstacle}"
            message = first if count == 1 else f"{message}; {first}"
        yield Finding(
            message,
            "Free space there, or repair its disk or its object storage. Or run "
            f"`{cancel}`, and choose other nodes. After a start with fewer workers, restart the "
            "node with the former number instead.",
        )


def _disk_hangs(node: NodeFacts) -> Iterator[Finding]:
    delay_s = node.metrics.value(f.DISK_DELAY)
    if delay_s > HANGING_FLUSH_S:
        yield Finding(f"a flush on {node.name} hangs for {delay_s:,.0f} s", "Check the disk.")


def _slow_disk(node: NodeFacts) -> Iterator[Finding]:
    recent = node.metrics.increase(f.FLUSH_DURATION, 5 * _MINUTE_S)
    earlier = node.metrics.increase(f.FLUSH_DURATION, 10 * _MINUTE_S) - recent
    share = _share_of_slow(recent)
    # Also in the five minutes before, because one slow flush is much for an idle node.
    if min(share, _share_of_slow(earlier)) > _MAX_SHARE_OF_SLOW_FLUSHES:
        yield Finding(
            f"{share:.0%} of the flushes on {node.name} took longer than 250 ms in the last 5 "
            "minutes",
            "Check the disk, and other programs that use it.",
        )


def _share_of_slow(flushes: Counter[Labels]) -> float:
    """Return the share of the flushes that took more than 250 ms, or 0 without flushes.

    ``flushes`` counts those that took at most each upper bound of the histogram, in seconds.
    """
    total = flushes[("+Inf",)]
    return 1 - flushes[("0.25",)] / total if total > 0 else 0.0


def _corruption(node: NodeFacts) -> Iterator[Finding]:
    # No other replica repairs these, so they do not end with time.
    for name, way_out in sorted(node.damaged.items()):
        yield Finding(f"{node.name} has found damaged records in {name}", f"{way_out}.")
    for repair in node.repairs:
        yield Finding(
            f"{node.name} {repair}",
            "Check the disk, and run `quorumlog cluster scrub` to find further corruption.",
        )
    if not (node.damaged or node.repairs) and _risen(node, f.CORRUPTIONS, _HOUR_S):
        yield Finding(
            f"{node.name} has found a damaged log in the last hour",
            "See in its log whether the replica has recovered, and check the disk.",
        )


def _quarantined_files(node: NodeFacts) -> Iterator[Finding]:
    if node.metrics.value(f.QUARANTINED_FILES, "kept"):
        unnamed = [("quarantined files", "See quarantined_files_kept in its log.")]
        for what, action in node.quarantined or unnamed:
            yield Finding(f"{node.name} keeps {what}", action)


def _replicas_unreadable(node: NodeFacts) -> Iterator[Finding]:
    if not node.metrics.value(f.UNREADABLE_REPLICAS):
        return
    errors = node.unreadable or {"a partition": "see replica_unreadable in its log"}
    for name, error in errors.items():
        yield Finding(
            f"{node.name} could not read its replica of {name} in the last 10 minutes: {error}",
            "The data may be intact. Give the node the missing key or access to the file, or check "
            "the disk. Then restart the node.",
        )


def _object_storage_fails(node: NodeFacts) -> Iterator[Finding]:
    if _risen(node, f.OBJECT_FAILURES, 5 * _MINUTE_S):
        yield Finding(
            f"object storage has failed on {node.name} in the last 5 minutes",
            "See object_storage_failed in its log. Records stay on the disks until uploads work.",
        )


def _erasure_stuck(node: NodeFacts) -> Iterator[Finding]:
    for (topic, cause, folder), count in node.metrics.series(f.ERASURE_STUCK).items():
        if not count:
            continue
        reason, action = _ERASURE_OBSTACLES[cause]
        yield Finding(
            f"deleted records of {topic} stay in object storage: {reason.format(folder=folder)}",
            action,
            of_node=False,
            topic="" if topic == OTHER else topic,
        )


def _wrong_bucket(node: NodeFacts) -> Iterator[Finding]:
    if any(node.metrics.series(f.WRONG_BUCKET).values()):
        fault, _, remedy = node.bucket_fault.partition(": ")
        yield Finding(
            f"{node.name} {fault}",
            f"{remedy[:1].upper()}{remedy[1:]}. Until then, it uploads nothing, and cannot read "
            "old records.",
        )


def _two_clusters(node: NodeFacts) -> Iterator[Finding]:
    if node.metrics.value(f.OTHER_CLUSTER_NODES):
        unnamed = f"{node.name} has found another cluster", "See another_cluster_found in its log."
        for message, action in node.other_clusters or [unnamed]:
            yield Finding(message, action)


def _objects_lost(node: NodeFacts) -> Iterator[Finding]:
    if count := node.metrics.value(f.LOST_OBJECTS):
        which = "an object" if count == 1 else f"{count:,.0f} objects"
        yield Finding(
            f"{node.name} has found {which} missing or unreadable in the bucket",
            "Run `quorumlog cluster check-objects` for their names, and for what to do.",
        )


def _cleaning_fails(node: NodeFacts) -> Iterator[Finding]:
    if _risen(node, f.CLEANING_FAILURES, 10 * _MINUTE_S):
        yield Finding(
            f"retention or compaction has failed on {node.name} in the last 10 minutes",
            "See its log, and check the disk.",
        )


def _aborted_not_purged(node: NodeFacts) -> Iterator[Finding]:
    counts = node.metrics.series(f.ABORTED_TRANSACTIONS)
    for (topic,), count in sorted(counts.items(), key=lambda series: -series[1]):
        if count < MANY_ABORTED:
            return
        late = node.late_purges.get(topic) or LatePurge(topic, int(count), ())
        message = (
            f"{late.partition} has {late.aborted:,} aborted transactions that are not purged, and "
            f"refuses new transactions at {MAX_ABORTED:,}"
        )
        if late.nodes:
            message += f"; the purge waits for {', '.join(late.nodes)}"
            action = (
                "Start the nodes for which it waits, free space on their disks, or replace them."
            )
        else:
            describe = command_line("quorumlog topic describe {}", late.partition.partition("/")[0])
            action = f"Look for an old open transaction or a move in `{describe}`."
        yield Finding(message, action, of_node=False, topic="" if topic == OTHER else topic)


# -- certificates and tokens -------------------------------------------------------------------


def _certificate_expires(node: NodeFacts) -> Iterator[Finding]:
    for (kind,), end_s in node.metrics.series(f.CERTIFICATE_EXPIRY).items():
        lifetime = Lifetime(node.metrics.value(f.CERTIFICATE_START, kind), end_s)
        if node.wall_s <= lifetime.warning_s:
            continue
        ends = _expires(end_s, node.wall_s)
        if kind == "node":
            yield Finding(
                f"the certificate of {node.name} {ends}",
                "Replace the files of tls_cert and tls_key. The node needs no restart.",
            )
        else:
            yield Finding(
                f"an authority that {node.name} trusts {ends}",
                "Change to a new authority, and then remove the old one from the file of tls_ca.",
            )


def _certificates_not_reloaded(node: NodeFacts) -> Iterator[Finding]:
    if node.metrics.value(f.CERTIFICATES_REFUSED):
        yield Finding(
            f"{node.name} keeps its old certificates: {node.refusal}",
            "Correct the files. With them, the node would not start.",
        )


def _tokens_expire(node: NodeFacts) -> Iterator[Finding]:
    # The message has no names of tokens, because only a caller with `grant` may see these.
    if count := node.metrics.value(f.EXPIRING_TOKENS):
        which = "a token" if count == 1 else f"the first of {count:,.0f} tokens"
        yield Finding(
            f"{which} {_expires(node.metrics.value(f.TOKEN_EXPIRY), node.wall_s)}",
            "See `quorumlog token list`. Give the programs new tokens, and revoke the old ones.",
            of_node=False,
        )


def _expires(end_s: float, now_s: float) -> str:
    at = datetime.fromtimestamp(int(end_s), UTC).isoformat()
    return f"{'expires' if end_s > now_s else 'has expired'} at {at}"


# -- backups and recoveries --------------------------------------------------------------------


def _backup_too_old(node: NodeFacts) -> Iterator[Finding]:
    max_age_s = node.metrics.value(f.BACKUP_MAX_AGE)  # 0: no limit was set
    if 0 < max_age_s < node.metrics.value(f.BACKUP_AGE):
        yield Finding(
            f"the newest cluster backup is older than {timedelta(seconds=max_age_s)}",
            "See the output of `quorumlog cluster backup`, and check that it still runs.",
            of_node=False,
        )


def _unreviewed_loss(node: NodeFacts) -> Iterator[Finding]:
    for (topic,) in node.metrics.series(f.LOSS_GUARD):
        message = (
            f"the loss guard of {topic} refuses locks, fenced writes and transactions across "
            "partitions, because a recovery may have lost records"
        )
        turn_off = command_line("quorumlog topic alter {} --loss-guard off", topic)
        action = (
            "Follow the plan of the recovery: stop earlier lock holders and fenced writers, reset "
            f"groups, and resend lost outputs with a plain producer. Then run `{turn_off}`."
        )
        yield _of_reader(message, action, node, "", topic)


# -- readers -----------------------------------------------------------------------------------


def _group_out_of_range(node: NodeFacts) -> Iterator[Finding]:
    for (group, topic), _ in _above(0, node.metrics, f.GROUP_DELETED):
        describe = command_line("quorumlog group describe {}", group)
        yield _of_reader(
            f"records of {topic} were deleted before group {_shortened(group)} has read them",
            f"Run the command that `{describe}` shows, or delete the group if it is not used.",
            node,
            group,
            topic,
        )


def _checkpoint_out_of_range(node: NodeFacts) -> Iterator[Finding]:
    for (name, topic), _ in _above(0, node.metrics, f.CHECKPOINT_DELETED):
        listing = command_line("quorumlog checkpoint list {}", topic)
        delete = command_line("quorumlog checkpoint delete {} {}", topic, name)
        yield _of_reader(
            f"records of {topic} were deleted before checkpoint {name} has reached them",
            f"`{listing}` names the partitions. Stop the consumer, and set each to the earliest "
            f"offset (see `quorumlog checkpoint set --help`). If it is not used, run `{delete}`.",
            node,
            name,
            topic,
        )


def _group_lags(node: NodeFacts) -> Iterator[Finding]:
    for (group, topic), lag_s in _above(_MAX_LAG_S, node.metrics, f.LAG_SECONDS):
        describe = command_line("quorumlog group describe {}", group)
        yield _of_reader(
            f"group {_shortened(group)} is {lag_s // 60:,.0f} minutes behind in {topic}",
            f"See `{describe}`. Check or add members, or delete the group if it is not used.",
            node,
            group,
            topic,
        )


def _checkpoint_lags(node: NodeFacts) -> Iterator[Finding]:
    for (name, topic), _ in _above(_MAX_LAG_S, node.metrics, f.CHECKPOINT_LAG_SECONDS):
        delete = command_line("quorumlog checkpoint delete {} {}", topic, name)
        yield _of_reader(
            f"checkpoint {name} is more than ten minutes behind in {topic}",
            f"Check its consumer, or run `{delete}` if it is not used.",
            node,
            name,
            topic,
        )


def _dead_letters(node: NodeFacts) -> Iterator[Finding]:
    queues = {labels for labels, _ in _above(-1, node.metrics, f.DELIVERED)}
    for (group, topic), count in _above(0, node.metrics, f.DEAD_LETTERS):
        kind = "queue" if (group, topic) in queues else "group"
        listing = command_line("quorumlog dead-letters list {} --topic {}", group, topic)
        yield _of_reader(
            f"{kind} {group} has {count:,.0f} dead letter{'s' * (count != 1)} of {topic}",
            f"See `{listing}`, and redrive or discard them.",
            node,
            group,
            topic,
        )


def _queue_blocked(node: NodeFacts) -> Iterator[Finding]:
    for (group, topic), _ in _above(0, node.metrics, f.BLOCKED):
        describe = command_line("quorumlog queue describe {}", group)
        yield _of_reader(
            f"queue {group} has too many unfinished records of {topic}, and later ones wait",
            f"See `{describe}`, and the limits of queues.",
            node,
            group,
            topic,
        )


def _shortened(group: str) -> str:
    """Return a group id for a message, whose end a long id would push beyond the size limit."""
    rest = "…" if len(group) > MAX_GROUP_CHARACTERS else ""
    return escaped(group[:MAX_GROUP_CHARACTERS]) + rest


def _above(limit: float, metrics: History, family: Family) -> list[tuple[Labels, float]]:
    """Return the series of a reader's metric that exceed ``limit``, the greatest value first.

    Their labels are the reader and its topic. The series ``OTHER``, for all readers that have none
    of their own, comes last.
    """

    def rank(series: tuple[Labels, float]) -> tuple[bool, float]:
        (_reader, topic), value = series
        return topic == OTHER, -value

    exceeding = [
        (labels, value) for labels, value in metrics.series(family).items() if value > limit
    ]
    return sorted(exceeding, key=rank)


def _of_reader(message: str, action: str, node: NodeFacts, group: str, topic: str) -> Finding:
    """Return a finding about a topic, or a reader of it. For the series ``OTHER``, the
    advice is how to learn the names."""
    if topic == OTHER:
        action = f"Raise metrics_max_names on {node.name} to see the names."
        return Finding(message, action)
    return Finding(message, action, of_node=False, group=group, topic=topic)


CONDITIONS: Final[Mapping[str, tuple[str, Callable[[NodeFacts], Iterator[Finding]]]]] = {
    "DiskFull": ("critical", _disk_full),
    "DiskHangs": ("critical", _disk_hangs),
    "WrongBucket": ("critical", _wrong_bucket),
    "ObjectsLost": ("critical", _objects_lost),
    "TwoClusters": ("critical", _two_clusters),
    "NodeNotReady": ("warning", _not_ready),
    "DiskFillsUp": ("warning", _disk_fills_up),
    "MovesWait": ("warning", _moves_wait),
    "LoopBlocked": ("warning", _loop_blocked),
    "SlowDisk": ("warning", _slow_disk),
    "Corruption": ("warning", _corruption),
    "QuarantinedFiles": ("warning", _quarantined_files),
    "ReplicasUnreadable": ("warning", _replicas_unreadable),
    "CleaningFails": ("warning", _cleaning_fails),
    "ObjectStorageFails": ("warning", _object_storage_fails),
    "ErasureStuck": ("warning", _erasure_stuck),
    "AbortedNotPurged": ("warning", _aborted_not_purged),
    "FrequentElections": ("warning", _frequent_elections),
    "RequestsFail": ("warning", _requests_fail),
    "ClocksDisagree": ("warning", _clocks_disagree),
    "OpenFiles": ("warning", _open_files),
    "LowMemory": ("warning", _low_memory),
    "NearLimit": ("warning", _near_limit),
    "CertificateExpires": ("warning", _certificate_expires),
    "CertificatesNotReloaded": ("warning", _certificates_not_reloaded),
    "TokensExpire": ("warning", _tokens_expire),
    "BackupTooOld": ("warning", _backup_too_old),
    "UnreviewedLoss": ("warning", _unreviewed_loss),
    "GroupOutOfRange": ("warning", _group_out_of_range),
    "CheckpointOutOfRange": ("warning", _checkpoint_out_of_range),
    "GroupLags": ("warning", _group_lags),
    "CheckpointLags": ("warning", _checkpoint_lags),
    "DeadLetters": ("warning", _dead_letters),
    "QueueBlocked": ("warning", _queue_blocked),
    "MetricsIncomplete": ("warning", _metrics_incomplete),
}
"""By the name of the alert without ``Quorumlog``: its severity, and what finds its cases."""
