"""``quorumlog cluster``: status, can-stop, settings, members and transfer.

The other files of this folder have the remaining commands, and ``cli/backups`` those for backups.

A node is described from three sides. Its *state* is what gossip says, such as alive or failed. Its
*standing* is what the metadata says, such as leaving or removed. Its *role* is whether it votes on
the metadata.
"""

import asyncio
import dataclasses
import math
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Final

import click

from quorumlog.cli.backups.recover import recover
from quorumlog.cli.cluster.accept_loss import accept_loss
from quorumlog.cli.cluster.balance import balance
from quorumlog.cli.cluster.changes import add, cancel_moves, drain, move, raise_level, remove
from quorumlog.cli.cluster.check_objects import check_objects
from quorumlog.cli.cluster.clients import clients, count_clients
from quorumlog.cli.cluster.recover_partitions import recover_partitions
from quorumlog.cli.cluster.scrub import scrub
from quorumlog.cli.connect import CliContext, client_options, pass_context, with_client
from quorumlog.cli.output import (
    byte_size,
    local_time,
    plural,
    print_json,
    print_line,
    print_note,
    print_table,
    time_ago,
)
from quorumlog.cli.usage import RATE_HEADERS, rate_cells
from quorumlog.client.admin.member_views import difference, explanation, workers_of
from quorumlog.client.reports.documents import members_document

if TYPE_CHECKING:
    from quorumlog.client.admin.models import (
        ClusterInfo,
        ClusterSettings,
        NodeInfo,
        ReplacementInfo,
        StopInfo,
    )
    from quorumlog.client.client import AsyncClient

MAX_NAMED: Final = 5
"""Maximum number of partitions that a command lists. It also prints the number of the others."""

_CHECK_INTERVAL_S: Final = 1.0
_ADVICE_AFTER_S: Final = 15.0
"""`can-stop --wait` then says once what it waits for, if that may need an operator."""

_TRANSFER_POLLS: Final = 10
_TRANSFER_POLL_S: Final = 0.1


@click.group()
def cluster() -> None:
    """Show and manage nodes, leaders, replicas and backups."""


for command in (add, remove, drain, move, cancel_moves, balance, raise_level, recover, clients):
    cluster.add_command(command)
cluster.add_command(check_objects)
cluster.add_command(recover_partitions)
cluster.add_command(scrub)
cluster.add_command(accept_loss)


@cluster.command()
@click.option("--workers", is_flag=True, help="Show a row for each worker instead of each node.")
@client_options
@pass_context
def status(context: CliContext, workers: bool) -> None:
    """Show the nodes and any problems.

    Exits with 1 if the metadata has no leader: a majority of its voters is down or unreachable, and
    the output may be stale. Other problems do not change the exit code: scripts find them in
    `problems` of --json.
    """

    async def work(client: "AsyncClient") -> "tuple[ClusterInfo, int | None]":
        info = await client.cluster_status()
        if context.json or not info.has_majority:
            return info, None
        return info, await count_clients(client)

    info, connections = with_client(context, work)
    if context.json:
        print_json(dataclasses.asdict(info))
    else:
        _print_status(info, connections, workers)
    if not info.has_majority:
        sys.stdout.flush()
        raise _no_majority(info)


def _print_status(info: "ClusterInfo", connections: int | None, by_worker: bool) -> None:
    leader = next((node.name for node in info.nodes if node.id == info.leader), info.leader)
    level = f", feature level {info.feature_level}" if info.feature_level else ""
    print_line(
        f"cluster {info.cluster_id}, metadata leader {leader or 'none'} (term {info.term}){level}"
    )
    if (restored := info.restored) is not None:
        print(
            f"restored {local_time(restored.restore_ms)} from backups of cluster "
            f"{restored.cluster_id}, made {local_time(restored.backup_ms)}. For retention and "
            "compaction, the age of restored records counts from the restore"
        )
    led = info.partitions - info.partitions_without_leader
    counts = [
        plural(info.topics, "topic"),
        plural(info.partitions, "partition"),
        f"{led:,} with a leader",
    ]
    if info.partitions_under_replicated is not None:
        counts.append(f"{info.partitions_under_replicated:,} under-replicated")
    if info.partitions_unknown:
        counts.append(f"{info.partitions_unknown:,} with unknown replica state")
    if info.partitions_moving:
        counts.append(f"{info.partitions_moving:,} moving")
    print(", ".join(counts))
    if connections is not None:
        print(plural(connections, "client connection"))
    _print_nodes(workers_of(info) if by_worker else info.nodes)
    for node in info.nodes:
        if node.absent_since_ms:
            since = local_time(node.absent_since_ms)
            print_line(f"{node.name or node.id} has {node.presence}, and was last seen {since}")
        if node.replacement is not None:
            print_line(_replacement(node.name or node.id, node.replacement))
        if node.lag_records or node.lag_bytes:
            lag = f"{plural(node.lag_records, 'record')} ({byte_size(node.lag_bytes)})"
            print_line(f"{node.name or node.id} is about {lag} behind")
        if node.exposed or node.unauthenticated:
            print_line(f"{node.name or node.id} {_exposure(node)}")
    if sum(node.role == "voter" for node in info.nodes) == 2:
        print("two voters survive no failure, because the metadata needs both: add a third node")
    if info.available_feature_level != info.feature_level:
        print(
            f"every node runs release {info.available_feature_level} or later: `quorumlog cluster "
            "raise-level` turns on its features, and rules out a downgrade to an earlier release"
        )
    if info.permissions:
        print("permissions are on")
    _print_problems(info)


def _exposure(node: "NodeInfo") -> str:
    """Say how other machines can reach a node unprotected, and what to do about it."""
    if not node.exposed:
        return "serves other machines without authentication: turn permissions on"
    risk = "without authentication" if node.unauthenticated else "with tokens in it"
    remedy = "set tls_mode to require" if node.tls_mode else "turn on TLS"
    return f"accepts clear text from other machines, {risk}: {remedy}"


def _print_problems(info: "ClusterInfo") -> None:
    if info.problems:
        print(f"\n{plural(len(info.problems), 'problem')}:")
    elif not any(node.exposed or node.unauthenticated for node in info.nodes):
        print("no problems")
    for problem in info.problems:
        print_line(f"{problem.severity:<8}  {problem.message}")
        print_line(f"{'':<8}  {problem.action}")


def _no_majority(info: "ClusterInfo") -> Exception:
    """Return the error if there is no leader of the metadata, with the voters that are down."""
    from quorumlog.errors import Unavailable

    voters = [node for node in info.nodes if node.role == "voter"]
    down = [f"{node.name or node.id} {node.state}" for node in voters if node.state != "alive"]
    seen = next((node.name for node in workers_of(info) if node.id == info.node_id), info.node_id)
    details = (
        f"of {plural(len(voters), 'voter')}: {', '.join(down)}" if down else "all voters are alive"
    )
    return Unavailable(
        f"{seen} knows no leader of the cluster's metadata ({details}): start the nodes that are "
        "down, and check that the nodes can connect to one another"
    )


@cluster.command("can-stop")
@click.argument("node")
@click.option(
    "--wait",
    "wait_s",
    type=click.FloatRange(min=0),
    default=0.0,
    metavar="SECONDS",
    help="Wait up to this long until the node can be stopped.",
)
@click.option(
    "--allow-unavailable",
    is_flag=True,
    help="Accept that partitions with one or two replicas are unavailable while it is stopped.",
)
@client_options
@pass_context
def can_stop(context: CliContext, node: str, wait_s: float, allow_unavailable: bool) -> int:
    """Check whether a node can be stopped safely.

    Exits with 0 if every partition and the metadata would keep a majority of in-sync, writable
    replicas without NODE (name or id). Otherwise, or if that is unknown, it says why and exits with
    1. Use it in rolling restarts and pre-stop hooks, and stop one node at a time.
    """

    async def work(client: "AsyncClient") -> "StopInfo":
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + wait_s
        advice_s = loop.time() + _ADVICE_AFTER_S
        while True:
            found = await client.can_stop(node, allow_unavailable=allow_unavailable)
            if found.can_stop or loop.time() + _CHECK_INTERVAL_S > deadline_s:
                return found
            if found.actions and loop.time() >= advice_s:
                advice_s = math.inf
                name, reason = next(iter(found.obstacles.items()))
                print_note(f"waiting for {name}: {reason}. {' '.join(found.actions)}", context.json)
            await asyncio.sleep(_CHECK_INTERVAL_S)

    found = with_client(context, work)
    if context.json:
        print_json(dataclasses.asdict(found))
    else:
        _print_stop(node, found)
    return 0 if found.can_stop else 1


def _print_stop(node: str, found: "StopInfo") -> None:
    if found.can_stop:
        print_line(f"{node} can be stopped")
    else:
        partitions = plural(found.obstacle_count, "partition")
        print_line(f"{node} cannot be stopped now, because of {partitions}:")
        for name, reason in list(found.obstacles.items())[:MAX_NAMED]:
            print_line(f"  {name}: {reason}")
        if found.obstacle_count > MAX_NAMED:
            print_line(f"  and {found.obstacle_count - MAX_NAMED:,} more")
        for action in found.actions:
            print_line(action)
    if found.unavailable_count:
        named = ", ".join(found.unavailable[:MAX_NAMED])
        more = found.unavailable_count - min(len(found.unavailable), MAX_NAMED)
        print_line(
            f"{plural(found.unavailable_count, 'partition')} cannot be used while it is stopped: "
            f"{named}{f' and {more:,} more' if more else ''}"
        )


@cluster.command()
@click.option(
    "--replace-failed-after-s",
    metavar="SECONDS",
    type=int,
    help="Re-replicate a failed node's partitions after this time. 0: never.",
)
@click.option(
    "--metadata-voters",
    metavar="N",
    type=click.Choice(["0", "3", "5"]),
    help="Number of nodes that vote on the cluster's metadata, 3 or 5. 0: the cluster chooses.",
)
@click.option(
    "--balance",
    type=bool,
    metavar="on|off",
    help="Spread replicas and leaders automatically. `cluster balance` shows the moves.",
)
@click.option(
    "--keep-deleted-s",
    metavar="SECONDS",
    type=click.IntRange(0),
    help="Keep deleted topics this long, for `topic undelete`.",
)
@click.option(
    "--expire-groups-after-s",
    metavar="SECONDS",
    type=click.IntRange(0),
    help="Delete a consumer group after this time without members and commits. 0: never.",
)
@client_options
@pass_context
def settings(context: CliContext, /, **options: Any) -> None:
    """Show or change cluster-wide settings."""

    changes = any(value is not None for value in options.values())
    context.creates_directory = changes

    async def work(client: "AsyncClient") -> "ClusterSettings":
        if not changes:
            return (await client.cluster_status()).settings
        if options["metadata_voters"] is not None:
            options["metadata_voters"] = int(options["metadata_voters"])
        return await client.alter_cluster(**options)

    found = with_client(context, work)
    if context.json:
        print_json(dataclasses.asdict(found))
    else:
        print(f"replace_failed_after_s  {found.replace_failed_after_s or '0 (never)'}")
        print(f"metadata_voters         {found.metadata_voters or '0 (the cluster chooses)'}")
        print(f"balance                 {'on' if found.balance else 'off'}")
        print(f"keep_deleted_s          {found.keep_deleted_s}")
        print(f"expire_groups_after_s   {found.expire_groups_after_s or '0 (never)'}")


@cluster.command()
@client_options
@pass_context
def members(context: CliContext) -> None:
    """Compare gossip's member list with the metadata.

    Serf agents and nodes of other clusters in the same gossip network are listed too.
    """
    info = with_client(context, lambda client: client.cluster_status())
    if context.json:
        print_json(members_document(info))
        return
    named = [node.rack for node in info.nodes] + [other.rack for other in info.others]
    racks = ["RACK"] if any(named) else []
    print_table(
        ["NODE", "GOSSIP", "METADATA", "ROLE", *racks, "ADDRESS", "DIFFERENCE", "ID"],
        [
            [
                node.name,
                node.state,
                _metadata_state(node),
                node.role or None,
                *(node.rack or None for _ in racks),
                node.address,
                difference(node, info),
                node.id,
            ]
            for node in info.nodes
        ]
        + [
            [
                other.name,
                other.state,
                None,
                None,
                *(other.rack or None for _ in racks),
                other.address or other.gossip,
                explanation(other, info),
                other.id or None,
            ]
            for other in info.others
        ],
    )


@cluster.command()
@click.argument("topic")
@click.argument("partition", type=click.IntRange(0))
@click.option(
    "--to",
    "target",
    metavar="NODE",
    help="Name or id of the new leader. [default: the follower with the most data]",
)
@client_options
@pass_context
def transfer(context: CliContext, topic: str, partition: int, target: str | None) -> None:
    """Transfer a partition's leadership to another node.

    The node becomes the preferred leader, so the leadership stays there.
    """
    leader, name, stays = with_client(
        context, lambda client: _transfer(client, topic, partition, target)
    )
    if context.json:
        print_json({"topic": topic, "partition": partition, "leader": leader, "stays": stays})
    else:
        print_line(f"partition {partition} of {topic} is led by {name}")
        if not stays:
            print(
                "the metadata could not be changed, so the leadership returns to the previous "
                "preferred leader in about 10 s: transfer it again later"
            )


async def _transfer(
    client: "AsyncClient", topic: str, partition: int, target: str | None
) -> tuple[str, str, bool]:
    """Transfer the leadership. Returns the id and name of the new leader, and whether it is the
    preferred one."""
    info = await client.cluster_status()
    nodes = [*info.nodes, *workers_of(info)]
    if target is not None:
        name = target
        target = next((node.id for node in nodes if name in (node.id, node.name)), None)
        if target is None:
            known = ", ".join(node.name or node.id for node in info.nodes)
            raise click.UsageError(f"there is no node {name!r}: the nodes are {known}")
    leader = await client.transfer_leadership(topic, partition, target)
    name = next((node.name for node in nodes if node.id == leader), "") or leader
    return leader, name, await _is_preferred(client, topic, partition, leader)


async def _is_preferred(client: "AsyncClient", topic: str, partition: int, leader: str) -> bool:
    """Return whether ``leader`` is the preferred leader. This polls, because the responding node
    may apply the change later than the one that made it."""
    for _ in range(_TRANSFER_POLLS):
        found = (await client.describe_topic(topic)).partitions[partition]
        # The first replica is the preferred leader.
        if (found.wanted or found.replicas)[0] == leader:
            return True
        await asyncio.sleep(_TRANSFER_POLL_S)
    return False


def _metadata_state(node: "NodeInfo") -> str | None:
    """Return the state of ``node`` in the metadata."""
    if node.presence in ("", "present"):
        return node.standing or None
    return f"{node.standing}, {node.presence}"


def _replacement(name: str, found: "ReplacementInfo") -> str:
    """Describe the replacement of a node that does not respond to the leader of the metadata."""
    line = f"{name} has not responded for {found.silent_s:.0f} s"
    if found.stage == "counting":
        return f"{line}; the cluster starts to replace its replicas in {found.remaining_s:.0f} s"
    left = plural(found.partitions, "partition")
    if found.stage == "refused" and not found.partitions:
        return f"{line} and keeps its vote: {found.reason}"
    if found.stage == "moving":
        also = f"; some cannot be replaced: {found.reason}" if found.reason else ""
        return f"{line} and is being replaced, {left} remaining{also}"
    if found.stage == "replaced":
        return f"{line} and has been replaced; if it returns, it has no replicas"
    return f"{line} and cannot be replaced, with {left} on it: {found.reason}"


def _workers_alive(node: "NodeInfo") -> str:
    workers = node.workers or (node,)
    return f"{sum(worker.state == 'alive' for worker in workers)}/{len(workers)}"


def _print_nodes(nodes: "Sequence[NodeInfo]") -> None:
    """Print the table of nodes. It has the columns for workers, racks and TLS only if a node has
    them: each of these lists has one header or none, and gives a row as many cells."""
    workers = ["WORKERS"] if any(node.workers for node in nodes) else []
    racks = ["RACK"] if any(node.rack for node in nodes) else []
    tls = ["TLS"] if any(node.tls_mode for node in nodes) else []
    print_table(
        [
            *("NODE", "ADDRESS", "ROLE", "STATE", "STANDING"),
            *workers,
            *racks,
            *tls,
            *("LEADS", "REPLICAS", "IN SYNC", "STORED", "DISK FREE"),
            *(*RATE_HEADERS, "VERIFIED", "VERSION", "ID"),
        ],
        [
            [
                node.name,
                node.address,
                node.role,
                node.state,
                node.standing or None,
                *(_workers_alive(node) for _ in workers),
                *(node.rack or None for _ in racks),
                *(node.tls_mode or None for _ in tls),
                node.leads,
                node.replicas,
                "?" if node.replicas and node.replicas_in_sync is None else node.replicas_in_sync,
                None if node.stored_bytes is None else byte_size(node.stored_bytes),
                None if node.free_bytes is None else byte_size(node.free_bytes),
                *rate_cells(node.rates),
                time_ago(node.verified_ms),
                node.version,
                node.id,
            ]
            for node in nodes
        ],
    )
