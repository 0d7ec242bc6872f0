"""``quorumlog topic``: creates, shows, changes and deletes topics.

Each command makes a call of the client, and prints its result as text or as JSON. ``create`` and
``alter`` share an option for each setting of topics, named like its field of ``TopicConfig``. An
option that is not given is not sent, so the setting keeps its default or its present value.
"""

import dataclasses
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, TypeVar

import click

from quorumlog._base.runtime.tasks import gather
from quorumlog.cli.connect import (
    CliContext,
    client_options,
    pass_context,
    topic_id_option,
    with_client,
)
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
from quorumlog.cli.progress_line import with_progress
from quorumlog.cli.usage import RATE_HEADERS, print_consumers, print_usage, rate_cells, size_cell
from quorumlog.client.admin.member_views import workers_of
from quorumlog.client.reports.exact_offsets import with_exact_offsets
from quorumlog.errors import PermissionDenied
from quorumlog.log.format import libraries
from quorumlog.protocol.names import is_internal_table

if TYPE_CHECKING:
    from quorumlog.client.admin.scavenging import ScavengeReport
    from quorumlog.client.client import AsyncClient
    from quorumlog.client.models import PartitionInfo, ReplicaInfo, TopicInfo
    from quorumlog.client.reports.topic_consumers import TopicConsumers

fsync_choice = click.Choice(["always", "interval"])
Command = TypeVar("Command", bound=Callable[..., Any])

_LIMIT = click.IntRange(-1, 2**63 - 1)
_SETTING_OPTIONS = (
    click.option(
        "--retention-ms",
        type=_LIMIT,
        metavar="MS",
        help="Delete segments whose records are older than this. -1: no limit.",
    ),
    click.option(
        "--retention-bytes",
        type=_LIMIT,
        metavar="BYTES",
        help="Keep the newest BYTES of each partition. -1: no limit.",
    ),
    click.option(
        "--retention-records",
        type=_LIMIT,
        metavar="N",
        help="Keep the newest N records of each partition. -1: no limit.",
    ),
    click.option(
        "--local-retention-ms",
        type=_LIMIT,
        metavar="MS",
        help="Tiered storage: move records older than this to object storage. -1: no limit.",
    ),
    click.option(
        "--local-retention-bytes",
        type=_LIMIT,
        metavar="BYTES",
        help=(
            "Keep the newest BYTES of each partition on disk, and move the rest to object storage. "
            "-1: no limit."
        ),
    ),
    click.option(
        "--segment-bytes",
        type=_LIMIT,
        metavar="BYTES",
        help="Segment size. Retention deletes whole segments. -1: as configured on the nodes.",
    ),
    click.option(
        "--key-index",
        type=bool,
        metavar="on|off",
        help="Index the keys, for reads by key and conditional appends.",
    ),
    click.option(
        "--table",
        type=bool,
        metavar="on|off",
        help="Make the topic a table for `quorumlog kv` and locks. It cannot be turned off.",
    ),
    click.option(
        "--protected",
        type=bool,
        metavar="on|off",
        help="Refuse to delete the topic, also with --force.",
    ),
    click.option(
        "--loss-guard",
        type=bool,
        metavar="on|off",
        help="Refuse locks, fenced writes and transactions across partitions. A recovery that may "
        "lose records turns it on.",
    ),
    click.option(
        "--cleanup",
        type=click.Choice(["delete", "compact", "scavenge"]),
        help=(
            "What to remove besides retention. delete: nothing. compact: all but the newest "
            "record of each key. scavenge: the deleted and truncated streams of an event store; "
            "it cannot be changed again."
        ),
    ),
    click.option(
        "--min-compaction-lag-ms",
        type=_LIMIT,
        metavar="MS",
        help="Do not compact records younger than this. [default: one minute]",
    ),
    click.option(
        "--max-compaction-lag-ms",
        type=_LIMIT,
        metavar="MS",
        help=(
            "Compact records after this time, even in an idle partition. -1: no limit. [default: "
            "one day]"
        ),
    ),
    click.option(
        "--tombstone-retention-ms",
        type=_LIMIT,
        metavar="MS",
        help=(
            "Keep a tombstone this long after its key was compacted. -1: forever. [default: one "
            "day]"
        ),
    ),
    click.option(
        "--max-tombstone-retention-ms",
        type=_LIMIT,
        metavar="MS",
        help=(
            "Remove a tombstone after this time, even if a checkpoint, group or queue has not "
            "passed it. -1: no limit. [default: exactly seven days, which only logs a warning]"
        ),
    ),
    click.option(
        "--compression",
        type=click.Choice(["producer", *libraries.NAMES]),
        help="Store new batches with this compression, or as they arrive. [default: producer]",
    ),
)


def _force_option(what: str) -> Callable[[Command], Command]:
    return click.option("--force", is_flag=True, help=f"{what} This can lose data.")


def setting_options(command: Command) -> Command:
    """Add an option for each setting of topics except ``fsync``, whose default differs between
    the commands."""
    for option in reversed(_SETTING_OPTIONS):
        command = option(command)
    return command


@click.group()
def topic() -> None:
    """Create, show, change and delete topics."""


@topic.command()
@click.argument("name")
@click.option(
    "--partitions",
    type=click.IntRange(1, 10_000),
    metavar="N",
    default=1,
    show_default=True,
    help="Number of partitions.",
)
@click.option(
    "--replicas",
    type=click.IntRange(1),
    metavar="N",
    help=(
        "Replication factor. Two replicas tolerate no failure. [default: 3; in a smaller cluster, "
        "the topic gets them as nodes join]"
    ),
)
@click.option(
    "--fsync",
    type=fsync_choice,
    help=(
        "always: acknowledge records when they are on the disks of a majority. interval: "
        "when they are in its memory. [default: always]"
    ),
)
@setting_options
@click.option(
    "--if-not-exists",
    is_flag=True,
    help="Do nothing if the topic exists, unless it contradicts the options.",
)
@client_options
@pass_context
def create(
    context: CliContext,
    /,
    name: str,
    partitions: int,
    replicas: int | None,
    fsync: str | None,
    if_not_exists: bool,
    **settings: Any,
) -> None:
    """Create a topic."""
    context.creates_directory = True
    made = with_client(
        context,
        lambda client: client.create_topic(
            name, partitions, replicas or 0, fsync, if_not_exists, config=_given(settings)
        ),
    )
    _print_topic(context, made)


@topic.command("list")
@click.option(
    "--all",
    "everything",
    is_flag=True,
    help="Include the tables that quorumlog creates for locks, groups, message ids and outboxes.",
)
@click.option("--deleted", is_flag=True, help="List the deleted topics that can be undeleted.")
@client_options
@pass_context
def list_topics(context: CliContext, everything: bool, deleted: bool) -> None:
    """List the topics.

    --json always lists all of them.
    """
    topics = with_client(
        context, lambda client: client.list_topics(usage=not deleted, deleted=deleted)
    )
    if context.json:
        print_json([dataclasses.asdict(item) for item in topics])
        return
    if deleted:
        rows = [
            [item.name, len(item.partitions), local_time(item.kept_until_ms or 0), item.id]
            for item in topics
        ]
        print_table(["TOPIC", "PARTITIONS", "KEPT UNTIL", "ID"], rows)
        return
    print_table(
        ["TOPIC", "PARTITIONS", "REPLICAS", "FSYNC", "RETENTION", "SIZE", *RATE_HEADERS],
        [
            [
                item.name,
                len(item.partitions),
                item.replicas,
                item.fsync,
                _retention(item),
                None if item.size_bytes is None else size_cell(item.size_bytes, item.object_bytes),
                *rate_cells(item.rates),
            ]
            for item in topics
            if everything or not (item.config.table and is_internal_table(item.name))
        ],
    )


@topic.command()
@click.argument("name")
@client_options
@pass_context
def describe(context: CliContext, name: str) -> None:
    """Show a topic's partitions, offsets, size and consumer lag."""
    described, names, consumers, of_kafka = with_client(
        context, lambda client: _describe(client, name)
    )
    if context.json:
        print_json(dataclasses.asdict(described) | dataclasses.asdict(consumers))
        return
    print_line(_headline(described) + (f", id {described.id}" if described.id else ""))
    if of_kafka:
        print_line(f"as Kafka clients see it: {of_kafka}")
    print_table(
        ["PARTITION", "LEADER", "REPLICAS", "IN SYNC", "VERIFIED", "TERM", "START", "END"],
        [
            [
                item.partition,
                names.get(item.leader, item.leader) if item.leader else None,
                _replicas(item, names),
                _in_sync(item, names),
                ",".join(time_ago(replica.verified_ms) for replica in item.replica_states) or "?",
                item.term,
                item.log_start_offset,
                # The high watermark of a follower may be behind.
                item.high_watermark if item.exact else f">={item.high_watermark}",
            ]
            for item in described.partitions
        ],
    )
    if pinned := [str(item.partition) for item in described.partitions if item.is_pinned]:
        print(f"pinned, so balancing does not move them: {', '.join(pinned)}")
    for item in described.partitions:
        for replica in item.replica_states:
            if replica.state in _LAGGING or replica.reason:
                print_line(f"partition {item.partition}: {_lag(replica, names)}")
    for warning in described.warnings:
        print_line(f"warning: {warning}")
    _print_open_transactions(described)
    print_usage(described)
    print_consumers(consumers)


def _print_open_transactions(described: "TopicInfo") -> None:
    rows = [
        [
            item.partition,
            local_time(opened.began_ms),
            opened.waiting_records,
            opened.transactional_id or "?",
        ]
        for item in described.partitions
        if (opened := item.open_transaction) is not None
    ]
    if rows:
        print("\nconsumers stop at END until these Kafka transactions end:")
        print_table(["PARTITION", "OPEN SINCE", "WAITING RECORDS", "TRANSACTIONAL ID"], rows)
        print(
            "if a producer will never commit, this discards its records: "
            "`quorumlog transaction abort ID`"
        )


_LAGGING: Final = ("behind", "silent", "closed")


def _in_sync(partition: "PartitionInfo", names: dict[str, str]) -> str | None:
    """Return the names of the nodes with replicas in sync, or ``?`` if no leader reports them."""
    states = partition.replica_states
    if not states or all(state.state == "unknown" for state in states):
        return "?"
    found = [names.get(state.node, state.node) for state in states if state.state == "in_sync"]
    return ",".join(found) or None


def _lag(replica: "ReplicaInfo", names: dict[str, str]) -> str:
    name = names.get(replica.node, replica.node)
    lag = f"{plural(replica.lag_records, 'record')} ({byte_size(replica.lag_bytes)})"
    lacks = f" and is about {lag} behind" if replica.lag_bytes else ""
    match replica.state:
        case "closed":
            return f"{name} has closed its replica{lacks}: {replica.reason}"
        case "silent":
            return f"{name} does not answer{lacks}"
        case "behind":
            return f"{name} is {lag} behind{': ' * bool(replica.reason)}{replica.reason}"
        case _:
            is_loading = replica.reason.startswith(("it is loading", "it cannot load"))
            return f"{name} cannot {'lead' if is_loading else 'accept records'}: {replica.reason}"


def _replicas(partition: "PartitionInfo", names: dict[str, str]) -> str:
    """Return the names of the nodes with replicas, and of those to which they move."""
    shown = [
        ",".join(names.get(node, node) for node in nodes)
        for nodes in (partition.replicas, partition.wanted)
        if nodes
    ]
    return " > ".join(shown)


async def _describe(
    client: "AsyncClient", name: str
) -> "tuple[TopicInfo, dict[str, str], TopicConsumers, str]":
    """Return the topic, the names of the nodes, the consumers, and the settings for Kafka's
    clients. Offsets are from the leaders if these respond."""
    from quorumlog.client.models import topic_info
    from quorumlog.client.reports.topic_consumers import consumers_of

    message = await client._describe_topic(name, usage=True)
    described = topic_info(message)
    names = {}
    with suppress(PermissionDenied):  # the owner of a topic need not be an operator
        names = {
            node.id: node.name for node in workers_of(await client.cluster_status()) if node.name
        }
    described, consumers = await gather(
        with_exact_offsets(client, described), consumers_of(client, name, described.id)
    )
    return described, names, consumers, _kafka_settings(described, message.config.kafka_settings)


def _kafka_settings(described: "TopicInfo", stored: Sequence[str]) -> str:
    """Format the settings that Kafka's clients see as the topic's own, if they have given any."""
    from quorumlog.protocol.topic_config import ORIGINAL, kafka_edits_between, with_kafka_edits

    if all(each.startswith(ORIGINAL) for each in stored):
        return ""
    from quorumlog.server.kafka.settings.meaning import given_settings

    given = given_settings(described.config, described.replicas, with_kafka_edits({}, stored))
    return " ".join(kafka_edits_between({}, given))


@topic.command()
@click.argument("name")
@click.option(
    "--partitions",
    type=click.IntRange(1, 10_000),
    metavar="N",
    help="Increase the partition count to N.",
)
@click.option("--replicas", type=click.IntRange(1), metavar="N", help="Replication factor.")
@click.option("--fsync", type=fsync_choice, help="As for `topic create`.")
@setting_options
@_force_option(
    "Also add partitions to a keyed or compacted topic, or change an event store's retention or "
    "cleanup, or those of a topic with unfinished redrives."
)
@client_options
@pass_context
def alter(
    context: CliContext,
    /,
    name: str,
    partitions: int | None,
    replicas: int | None,
    fsync: str | None,
    force: bool,
    **settings: Any,
) -> None:
    """Change a topic's settings, partition count or replica count.

    Adding partitions moves most keys to another partition. Replicas are added and removed in the
    background: `topic describe` shows the progress.
    """
    if all(value is None for value in (partitions, replicas, fsync, *settings.values())):
        # Those that do not change the topic, such as --server, are not exposed.
        options = [
            param.opts[0]
            for param in alter.params
            if isinstance(param, click.Option) and param.expose_value and param.name != "force"
        ]
        raise click.UsageError(f"nothing to change: give at least one of {', '.join(options)}")
    altered = with_client(
        context,
        lambda client: client.alter_topic(
            name, partitions, fsync, replicas=replicas, config=_given(settings), force=force
        ),
    )
    _print_topic(context, altered)


@topic.command()
@click.argument("name")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@_force_option(
    "Also delete a table on which transactions, locks, a group or an outbox depend, or a topic "
    "with unfinished redrives."
)
@client_options
@pass_context
def delete(context: CliContext, name: str, yes: bool, force: bool) -> None:
    """Delete a topic and all of its records.

    Unless it is a table, `topic undelete` can recover it within `cluster settings
    --keep-deleted-s`. The command prints the deadline.
    """
    from quorumlog.client.reports.topic_deletion import TopicDeletion

    if not yes and sys.stdin.isatty():
        click.confirm(f"Delete topic {name} and all its records?", abort=True, err=True)
    response = with_client(context, lambda client: client._delete_topic(name, force=force))
    deletion = TopicDeletion(name, response)
    if context.json:
        print_json(deletion.document(local_time))
    else:
        print_line(f"topic {name} is deleted")
        print_line(deletion.note(local_time))


_deleted_id_option = click.option(
    "--id", "topic_id", metavar="ID", help="Choose one of `topic list --deleted` with this name."
)


@topic.command()
@click.argument("name")
@_deleted_id_option
@click.option("--as", "new_name", metavar="NAME", help="Give it this name, if its own is taken.")
@client_options
@pass_context
def undelete(context: CliContext, name: str, topic_id: str | None, new_name: str | None) -> None:
    """Recover the most recently deleted topic with this name."""
    found = with_client(
        context, lambda client: client.undelete_topic(name, topic_id=topic_id, new_name=new_name)
    )
    _print_topic(context, found)


@topic.command()
@click.argument("name")
@_deleted_id_option
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@client_options
@pass_context
def purge(context: CliContext, name: str, topic_id: str | None, yes: bool) -> None:
    """Permanently erase the deleted topics with this name."""
    if not yes and sys.stdin.isatty():
        click.confirm(f"Purge the deleted topic {name} permanently?", abort=True, err=True)
    with_client(context, lambda client: client.purge_topic(name, topic_id=topic_id))
    if context.json:
        print_json({"purged": name})
    else:
        print_line(f"the deleted topic {name} is purged")


@topic.command()
@click.argument("name")
@click.option(
    "--partition",
    type=click.IntRange(0),
    metavar="N",
    required=True,
    help="Partition number.",
)
@click.option(
    "--before",
    type=click.IntRange(0, 2**63 - 1),
    required=True,
    metavar="OFFSET",
    help="Keep the records from this offset on. At most the END that `topic describe` shows.",
)
@topic_id_option
@_force_option("Also delete the oldest events of an event store, or unfinished redrives.")
@client_options
@pass_context
def trim(
    context: CliContext, name: str, partition: int, before: int, topic_id: str | None, force: bool
) -> None:
    """Permanently delete a partition's records before an offset."""
    start = with_client(
        context,
        lambda client: client.delete_before(
            name, partition, before, topic_id=topic_id, force=force
        ),
    )
    if context.json:
        print_json({"topic": name, "partition": partition, "log_start_offset": start})
    else:
        print_line(f"topic {name}, partition {partition} begins at offset {start}")


@topic.command()
@click.argument("name")
@client_options
@pass_context
def scavenge(context: CliContext, name: str) -> int:
    """Remove deleted events from the disks now.

    Needs cleanup scavenge. A topic with cleanup compact is compacted instead. Waits until the
    records have left all replicas and object storage, and exits with 1 if some may remain. After
    Ctrl-C, the nodes continue. Truncated events are removed only once another event follows in the
    store.
    """
    from quorumlog.client.admin.scavenging import TopicScavenge

    async def work(client: "AsyncClient") -> "ScavengeReport":
        running = TopicScavenge(client, name)
        return await with_progress(running.run(), lambda: _scavenged(running.report), context.json)

    report = with_client(context, work)
    if context.json:
        print_json(dataclasses.asdict(report))
    elif report.is_complete:
        print_line(f"topic {name} is scavenged: its deleted records are removed")
    else:
        for error in report.errors:
            print_line(error)
        print_line(f"topic {name} may still have deleted records")
    return 0 if report.is_complete else 1


def _scavenged(report: "ScavengeReport") -> str:
    finished = sum(each.is_finished for each in report.partitions)
    partitions = plural(len(report.partitions), "partition")
    return f"{finished} of {partitions} finished, waiting for {report.awaited}"


def _given(settings: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in settings.items() if value is not None}


def _print_topic(context: CliContext, item: "TopicInfo") -> None:
    if context.json:
        print_json(dataclasses.asdict(item))
        return
    print_line(_headline(item))
    for warning in item.warnings:
        print_note(warning, as_json=False)


def _headline(item: "TopicInfo") -> str:
    """Describe the topic, with ``fsync`` and the settings that differ from their defaults."""
    partitions = plural(len(item.partitions), "partition")
    replicas = plural(item.replicas, "replica")
    settings = [
        f"{field.name} {_shown(value)}"
        for field in dataclasses.fields(item.config)
        if (value := getattr(item.config, field.name)) != field.default or field.name == "fsync"
    ]
    return f"topic {item.name}: {', '.join([partitions, replicas, *settings])}"


def _shown(value: str | int) -> str | int:
    """Format the value of a setting as its option accepts it."""
    return "on" if value is True else value


def _retention(item: "TopicInfo") -> str | None:
    """Format the retention limits of ``item``, or say that it is a table. None: there are none."""
    if item.config.table:
        return "table"
    limits = (
        (item.retention_ms, "ms"),
        (item.retention_bytes, "bytes"),
        (item.retention_records, "records"),
    )
    return " / ".join(f"{limit} {unit}" for limit, unit in limits if limit != -1) or None
