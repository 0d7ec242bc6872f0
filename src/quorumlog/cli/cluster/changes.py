"""``quorumlog cluster add|remove|drain|move|cancel-moves|raise-level``: changes the nodes of the
cluster, moves replicas, and raises the feature level.

Most of these commands only record a wish in the metadata, and the cluster carries it out in the
background. With ``--wait``, a command polls until that is done. The end of the wait does not cancel
the change.

A node with several workers (processes) has an id for each of them, and replicas belong to these
ids. While a partition moves, its ``wanted`` has the ids that it moves to. Otherwise that is empty.
"""

import asyncio
import sys
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, Final

import click

from quorumlog._base.quoting import command_line, escaped
from quorumlog.cli.connect import CliContext, client_options, pass_context, with_client
from quorumlog.cli.output import plural, print_json, print_line, print_note
from quorumlog.client.admin.member_views import workers_of
from quorumlog.errors import (
    InvalidArgument,
    NotFound,
    PartitionOutOfRange,
    QuorumlogError,
    UnsafeChange,
)

if TYPE_CHECKING:
    from quorumlog.client.admin.models import ClusterInfo
    from quorumlog.client.client import AsyncClient
    from quorumlog.client.models import PartitionInfo, TopicInfo

_CHECK_INTERVAL_S: Final = 0.5
_NAMESAKE_POLLS: Final = 6
_MAX_NAMED: Final = 5
_FOLLOW: Final = "`quorumlog cluster status` shows the progress"

wait_option = click.option(
    "--wait",
    "wait_s",
    type=click.FloatRange(min=0),
    default=0.0,
    metavar="SECONDS",
    help="Wait up to this long for completion. [default: do not wait]",
)


@click.command("raise-level")
@client_options
@pass_context
def raise_level(context: CliContext) -> None:
    """Raise the feature level to finish an upgrade.

    Every node must be up and run the new release. This cannot be undone: afterwards, no node can be
    downgraded.
    """
    level = with_client(context, lambda client: client.raise_feature_level())
    if context.json:
        print_json({"feature_level": level})
    else:
        print(f"the cluster has feature level {level}")


@click.command()
@click.argument("node")
@wait_option
@client_options
@pass_context
def add(context: CliContext, node: str, wait_s: float) -> None:
    """Make a node a voter of the metadata quorum.

    NODE is a name or id. The cluster keeps three or five voters (`cluster settings
    --metadata-voters`), and prefers the nodes that were added here.
    """

    async def work(client: "AsyncClient") -> tuple[str, ...]:
        voters = await client.add_voter(node)
        # Wait only for this node: the cluster may change the other voters to make their number odd.
        await _wait(client, wait_s, lambda info: _votes(info, node))
        return voters

    voters = with_client(context, work)
    if context.json:
        print_json({"node": node, "voters": voters})
        return
    print_line(
        f"{node} votes on the cluster's metadata, with {plural(len(voters), 'voter')} in all"
    )
    if len(voters) % 2 == 0:
        print(
            "the cluster will soon make the number of voters odd; nodes added with this command "
            "stay voters"
        )


@click.command()
@click.argument("node")
@click.option(
    "--replace",
    "replacement",
    metavar="NODE",
    help="Move the replicas to this node. [default: to the nodes that have the fewest]",
)
@click.option("--yes", is_flag=True, help="Do not ask before deleted topics are lost.")
@wait_option
@client_options
@pass_context
def remove(
    context: CliContext, node: str, replacement: str | None, yes: bool, wait_s: float
) -> None:
    """Permanently remove a node, running or not.

    NODE is a name or id. Its replicas move to other nodes first. `cluster drain --undo` cancels the
    removal while the node is still listed. To reuse the machine, start a node with an empty data
    directory.

    Replicas of deleted topics do not move. The command lists the topics that can then no longer be
    undeleted, and on a terminal asks first.

    If a new machine has the lost one's name, NODE means the node that is down, and --replace the
    one that is up.
    """
    old, new = with_client(context, lambda client: _tell_apart(client, node, replacement))
    lost = with_client(context, lambda client: _lost_without(client, old))
    if lost:
        more = f" and {len(lost) - _MAX_NAMED:,} more" if len(lost) > _MAX_NAMED else ""
        print_note(
            f"without {node}, these deleted topics lose their majority and cannot be undeleted: "
            f"{', '.join(lost[:_MAX_NAMED])}{more}. To keep one, run `quorumlog topic undelete` "
            "before the node is removed",
            context.json,
        )
        if not yes and sys.stdin.isatty():
            click.confirm(f"Remove {escaped(node)}?", abort=True, err=True)

    async def work(client: "AsyncClient") -> int:
        leaving = _ids_of(await client.cluster_status(), old)
        moving = await client.remove_node(old, new)

        def is_removed(info: "ClusterInfo") -> bool:
            members = {worker.id for worker in workers_of(info) if worker.standing != "removed"}
            return leaving.isdisjoint(members)

        await _wait(client, wait_s, is_removed)
        return moving

    moving = with_client(context, work)
    if context.json:
        done = {"node": node, "replacement": replacement, "moving": moving}
        print_json(done | {"lost_deleted_topics": lost})
    elif wait_s:
        print_line(f"{node} is removed, {plural(moving, 'partition')} moved")
    else:
        print_line(f"{node} is being removed, {plural(moving, 'partition')} to move; {_FOLLOW}")


async def _tell_apart(
    client: "AsyncClient", node: str, replacement: str | None
) -> tuple[str, str | None]:
    """Replace a name that several nodes have by an id: of the one that is down for ``node``, and of
    the one that is up for ``replacement``. The node cannot do that, because the name would mean the
    new machine when the client retries. A name that stays ambiguous is left for it to refuse."""

    def among(info: "ClusterInfo", name: str, *, is_up: bool) -> str | None:
        named = [each for each in info.nodes if each.name == name and each.standing != "removed"]
        if len(named) <= 1 and node != replacement:
            return name
        chosen = [each for each in named if (each.state in ("alive", "suspect")) == is_up]
        return chosen[0].id if len(chosen) == 1 else None

    # The responding node may not have heard of a machine that has just started.
    for _ in range(_NAMESAKE_POLLS):
        info = await client.cluster_status()
        old = among(info, node, is_up=False)
        new = among(info, replacement, is_up=True) if replacement else ""
        if old is not None and new is not None:
            return old, new or None
        await asyncio.sleep(_CHECK_INTERVAL_S)
    return node, replacement


async def _lost_without(client: "AsyncClient", node: str) -> list[str]:
    """Return the deleted topics that need ``node`` for the majority of a partition."""
    deleted = await client.list_topics(deleted=True)
    if not deleted:
        return []
    info = await client.cluster_status()
    staying = {
        worker.id for worker in workers_of(info) if worker.standing not in ("leaving", "removed")
    }
    leaving = _ids_of(info, node)

    def survives(topic: "TopicInfo", left: set[str]) -> bool:
        """Whether ``left`` has a majority of each partition, also of the nodes that it moves to."""
        return all(
            2 * len(left.intersection(voters)) > len(voters)
            for partition in topic.partitions
            for voters in (partition.replicas, partition.wanted)
            if voters
        )

    return [
        topic.name
        for topic in deleted
        if survives(topic, staying) and not survives(topic, staying - leaving)
    ]


@click.command()
@click.argument("node")
@click.option("--replicas", is_flag=True, help="Also move its replicas to other nodes.")
@click.option("--undo", is_flag=True, help="Allow leaders and replicas on the node again.")
@wait_option
@client_options
@pass_context
def drain(context: CliContext, node: str, replicas: bool, undo: bool, wait_s: float) -> None:
    """Keep leaders and new replicas off a node.

    Use it before maintenance. NODE is a name or id.
    """
    if undo and replicas:
        raise click.UsageError("--undo does not move replicas back: omit --replicas")

    async def work(client: "AsyncClient") -> tuple[int, list[str]]:
        moving = await client.drain_node(node, undo=undo, replicas=replicas)
        alone = [] if undo or replicas else await _only_on(client, node)

        def is_done(info: "ClusterInfo") -> bool:
            # The node keeps leading the partitions of which it has the only replica.
            drained = [member for member in info.nodes if node in (member.id, member.name)]
            return undo or all(
                member.leads <= len(alone) and not (replicas and member.replicas)
                for member in drained
            )

        await _wait(client, wait_s, is_done)
        return moving, alone

    moving, alone = with_client(context, work)
    if context.json:
        print_json({"node": node, "undo": undo, "moving": moving, "only_there": alone})
    elif undo:
        print_line(f"{node} can lead partitions and receive replicas again")
    else:
        what = f"; {plural(moving, 'partition')} to move" if replicas else ""
        cancel = command_line("quorumlog cluster drain {} --undo", node)
        print_line(
            f"{node} is transferring its leaderships to other nodes{what}; `{cancel}` cancels this"
        )
        if alone:
            print_line(
                f"{plural(len(alone), 'partition')} cannot be served without it, because it has "
                "the only replica: "
                f"{', '.join(alone[:_MAX_NAMED])}{', ...' * (len(alone) > _MAX_NAMED)}"
            )


@click.command()
@click.argument("topic")
@click.argument("partition", type=click.IntRange(0))
@click.option(
    "--to",
    "targets",
    required=True,
    metavar="NODE,NODE...",
    help="Names or ids of the new nodes. The first one is the preferred leader.",
)
@click.option("--no-pin", is_flag=True, help="Let balancing move the partition again.")
@wait_option
@client_options
@pass_context
def move(
    context: CliContext, topic: str, partition: int, targets: str, no_pin: bool, wait_s: float
) -> None:
    """Move a partition's replicas to other nodes.

    The new replicas catch up first, and the partition then switches to them without downtime. The
    move is refused if a disk has no room.
    """
    nodes = [name for name in map(str.strip, targets.split(",")) if name]

    async def work(client: "AsyncClient") -> None:
        await client.assign_replicas(topic, partition, nodes, pin=not no_pin)

        async def is_moved() -> bool:
            return not (await client.describe_topic(topic)).partitions[partition].wanted

        await _wait_for(wait_s, is_moved)

    with_client(context, work)
    if context.json:
        print_json({"topic": topic, "partition": partition, "replicas": nodes})
    else:
        verb = "is on" if wait_s else "moves to"
        print_line(f"partition {partition} of {topic} {verb} {', '.join(nodes)}")


@click.command("cancel-moves")
@click.argument("topic", required=False)
@click.argument("partition", type=click.IntRange(0), required=False)
@wait_option
@client_options
@pass_context
def cancel_moves(
    context: CliContext, topic: str | None, partition: int | None, wait_s: float
) -> None:
    """Cancel unfinished replica moves.

    Without TOPIC, all moves are cancelled. The partitions stay on their current nodes, and partial
    copies are deleted. To stop a drain or a removal, first run `quorumlog cluster drain NODE
    --undo`.
    """

    async def find_moving(client: "AsyncClient") -> list[tuple[str, "PartitionInfo"]]:
        topics = (
            await client.list_topics() if topic is None else [await client.describe_topic(topic)]
        )
        if partition is not None and partition >= len(topics[0].partitions):
            raise PartitionOutOfRange(topics[0].name, partition, len(topics[0].partitions))
        return [
            (info.name, moved)
            for info in topics
            for moved in info.partitions
            if moved.wanted and partition in (None, moved.partition)
        ]

    refusals: list[QuorumlogError] = []

    async def work(client: "AsyncClient") -> list[str]:
        cancelled: list[str] = []
        for name, each in await find_moving(client):
            try:
                # To assign a partition to its present nodes cancels its move.
                await client.assign_replicas(
                    name, each.partition, each.replicas, pin=each.is_pinned
                )
            except (InvalidArgument, NotFound, UnsafeChange) as error:
                # One of the other moves may be the one that fills a disk.
                refusals.append(error)
            else:
                cancelled.append(f"{name}/{each.partition}")

        async def have_ended() -> bool:
            moving = {f"{name}/{moved.partition}" for name, moved in await find_moving(client)}
            return moving.isdisjoint(cancelled)

        await _wait_for(wait_s, have_ended)
        return cancelled

    cancelled = with_client(context, work)
    if context.json:
        print_json({"cancelled": cancelled})
    elif cancelled:
        named = ", ".join(cancelled[:_MAX_NAMED]) + ", ..." * (len(cancelled) > _MAX_NAMED)
        print_line(f"cancelled {plural(len(cancelled), 'move')}: {named}")
    elif not refusals:
        print("there is no move to cancel")
    if refusals:
        sys.stdout.flush()
        print_note(f"{plural(len(refusals), 'move')} could not be cancelled", context.json)
        raise refusals[0]


async def _only_on(client: "AsyncClient", node: str) -> list[str]:
    """Return the partitions whose only replica is on ``node``, which no other node can lead."""
    drained = _ids_of(await client.cluster_status(), node)
    return [
        f"{topic.name}/{partition.partition}"
        for topic in await client.list_topics()
        for partition in topic.partitions
        if set(partition.replicas) <= drained
    ]


def _ids_of(info: "ClusterInfo", node: str) -> set[str]:
    """Return the ids of all workers of ``node``, which may also be one worker."""
    candidates = (*info.nodes, *workers_of(info))
    named = (candidate for candidate in candidates if node in (candidate.id, candidate.name))
    return {worker.id for match in named for worker in match.workers or (match,)}


def _votes(info: "ClusterInfo", node: str) -> bool:
    return any(node in (member.id, member.name) and member.role == "voter" for member in info.nodes)


async def _wait(
    client: "AsyncClient", wait_s: float, is_done: "Callable[[ClusterInfo], bool]"
) -> None:
    async def poll() -> bool:
        return is_done(await client.cluster_status())

    await _wait_for(wait_s, poll)


async def _wait_for(wait_s: float, is_done: Callable[[], Awaitable[Any]]) -> None:
    """Poll until ``is_done`` returns True. Raises Unavailable after ``wait_s``; the change itself
    continues. With a ``wait_s`` of 0, it returns at once and checks nothing."""
    from quorumlog.errors import Unavailable

    if not wait_s:
        return
    try:
        async with asyncio.timeout(wait_s):
            while True:
                if await is_done():
                    return
                await asyncio.sleep(_CHECK_INTERVAL_S)
    except TimeoutError:
        raise Unavailable(
            f"not complete within {wait_s:g} s; the change continues: {_FOLLOW}"
        ) from None
