"""``quorumlog cluster recover-partitions``: continues partitions that have lost their majority.

The nodes make the plan and carry it out. This module prints it, and asks the user.
"""

import sys
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any, Final

import click

from quorumlog._base.quoting import command_line, escaped
from quorumlog.cli.connect import CliContext, client_options, pass_context, with_client
from quorumlog.cli.output import local_time, plural, print_json
from quorumlog.protocol.names import GROUP_TABLE, KAFKA_TRANSACTIONS, QUEUE_TABLE, SHARED_GROUPS

if TYPE_CHECKING:
    from quorumlog.protocol._pb.quorumlog_pb2 import PartitionRecovery, RecoverPartitionsResponse

_WAIT_S: Final = 60.0
"""How long to wait for the chosen nodes. They need a few syncs of the disk for each partition."""


@click.command("recover-partitions")
@click.argument("topics", metavar="[TOPIC]...", nargs=-1)
@click.option(
    "--allow-missing",
    is_flag=True,
    help="Discard closed replicas, and recreate partitions without any copy as empty.",
)
@click.option("--dry-run", is_flag=True, help="Only show the plan.")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@client_options
@pass_context
def recover_partitions(
    context: CliContext, topics: tuple[str, ...], allow_missing: bool, dry_run: bool, yes: bool
) -> int:
    """Recover partitions that have lost their majority.

    Use it only if the lost replicas will never return. Each partition continues from its best
    surviving copy while the cluster keeps running; partitions that can elect a leader are skipped.
    The command shows what may be lost and asks for confirmation; without a terminal or --yes, it
    changes nothing. If it is interrupted, run it again. Exits with 1 if a partition of these topics
    still has no majority.
    """
    from quorumlog.client.admin.partition_recovery import Recovery

    plan = left = with_client(
        context, lambda client: Recovery(client, topics, allow_missing=allow_missing).plan()
    )
    steps = [step for step in plan.partitions if not step.obstacle]
    asks = bool(steps) and not (yes or dry_run) and sys.stdin.isatty()
    if asks or not context.json:
        print(
            *map(escaped, _plan_lines(plan)),
            sep="\n",
            file=sys.stderr if asks else sys.stdout,
            flush=True,
        )
    if asks:
        click.confirm(f"Recover {plural(len(steps), 'partition')}?", abort=True, err=True)
    is_confirmed = bool(steps) and not dry_run and (yes or asks)
    if is_confirmed:
        left = with_client(
            context,
            lambda client: Recovery(client, topics, allow_missing=allow_missing).carry_out(
                steps, _WAIT_S
            ),
        )
    remaining = {_name(step): step for step in left.partitions}
    is_done = not remaining
    if context.json:
        partitions = [_document(step, _name(step) not in remaining) for step in plan.partitions]
        print_json({"partitions": partitions, "omitted": plan.omitted, "done": is_done})
    elif is_confirmed:
        print(*map(escaped, _outcome_lines(steps, remaining)), sep="\n")
    elif steps:
        print("nothing was changed: to recover, run the command with --yes and without --dry-run")
    return 0 if is_done else 1


def _name(step: "PartitionRecovery") -> str:
    return f"{step.topic}/{step.partition}"


def _plan_lines(plan: "RecoverPartitionsResponse") -> Iterator[str]:
    if not plan.partitions:
        yield "every partition has a majority: there is nothing to recover"
    for step in plan.partitions:
        down = f" ({', '.join(step.down)} down)" if step.down else ""
        yield f"{_name(step)}{down}: {_fate(step)}"
    if plan.omitted:
        yield f"and {plural(plan.omitted, 'more partition')}: run the command again for them"
    steps = [step for step in plan.partitions if not step.obstacle]
    yield from dict.fromkeys(note for step in steps for note in _consequences(step))
    lost = sorted({node for step in steps if step.loss != "nothing" for node in step.down})
    if lost:
        yield (
            f"make sure that {', '.join(lost)} {'is' if len(lost) == 1 else 'are'} stopped: nodes "
            "that are only cut off by the network may still acknowledge writes, which are then lost"
        )


def _fate(step: "PartitionRecovery") -> str:
    if step.obstacle:
        return f"cannot be recovered: {step.obstacle}"
    if step.loss == "everything":
        return f"loses all its records, and continues empty on {step.node}"
    source = f"continues from the copy on {step.node}"
    if step.loss == "nothing":
        return f"{source}, which has every acknowledged record"
    what = "later changes" if step.is_table else f"records from offset {step.end_offset} on"
    if step.quarantined_directory:
        source += f" and its quarantined directory {step.quarantined_directory}"
    if step.missing_offsets:
        what += (
            f", and loses {plural(step.missing_offsets, 'earlier offset')}, the first of which is "
            f"{step.first_missing}"
        )
    if step.unused_directories:
        what += f"; some of them stay in {', '.join(step.unused_directories)}"
    if not step.last_write_ms:  # it has only the batches of elections, which take no new time
        return f"{source}, which is empty; may lose the {what}"
    return f"{source}, last written {local_time(step.last_write_ms)}; may lose the {what}"


def _consequences(step: "PartitionRecovery") -> Iterator[str]:
    """What a loss in this partition means for programs."""
    if step.loss == "nothing":
        return
    yield (
        "a transaction that wrote to several partitions may lose its part in these. A Kafka "
        "transaction whose commit is lost there also loses its earlier records"
    )
    yield from _table_consequences(step.topic) if step.is_table else _topic_consequences(step)
    if step.sets_loss_guard:
        yield (
            "locks, fenced writes and transactions across partitions are refused in these topics "
            "until you have dealt with the consequences, and turn off their loss guard"
        )
    else:
        yield (
            "below feature level 0.6, locks, fenced writes and transactions continue without an "
            "error: stop their programs first"
        )


def _topic_consequences(step: "PartitionRecovery") -> Iterator[str]:
    yield "offsets jump ahead by some billions, so that consumers miss no new record"
    yield (
        "transactional Kafka producers that have lost records may fail with a sequence error: "
        "restart them. Other Kafka producers continue"
    )
    if limit := step.removed_retention_records:
        command = command_line(
            f"quorumlog topic alter {{}} --retention-records {limit}", step.topic
        )
        yield (
            f"retention_records is removed from {step.topic}, because release 0.4 would count the "
            "skipped offsets and delete the surviving records. If no node will run 0.4 or earlier "
            f"again, restore the limit before the disks fill: `{command}`"
        )
    yield (
        "event stores, projections and subscriptions that have read lost events stop with an "
        "error, unless their client is older than release 0.6: restart them, and rebuild their "
        "read models"
    )
    yield (
        "checkpoints, fencing tokens and the versions of keys are rolled back with their records: "
        "stop the writers that were fenced, and restart those that remember a version"
    )
    yield (
        "a consumer whose checkpoint is lost begins at its `start` again, and with latest it skips "
        "records: stop that consumer, and set its checkpoint after the recovery (see "
        "`quorumlog checkpoint set --help`)"
    )
    yield (
        "exactly-once groups, append_once and outboxes do not write their lost outputs again: "
        "resend those with a plain producer. append_once still knows their ids, and takes them "
        "only under new ids"
    )


def _table_consequences(table: str) -> Iterator[str]:
    if table == KAFKA_TRANSACTIONS:
        yield (
            "Kafka transactions whose commit is lost are aborted where they are still open: "
            "restart the transactional producers"
        )
    elif readers := readers_in(table):
        yield (
            f"the committed offsets of {readers} may be rolled back, so records are redelivered, "
            "and exactly-once outputs are written twice. To avoid that, stop the consumers first, "
            "and after the recovery reset the offsets to match the outputs"
        )
        yield _without_offsets(table)
    else:
        yield (
            f"the records that lost transactions of {table} have appended to topics remain, so "
            "repeating such a transaction, append_once or outbox batch writes them twice"
        )
    yield (
        "revisions and lock tokens jump ahead, watches stop with an error, and leases cannot be "
        "renewed. A lock that was granted in the lost time is forgotten: stop its holder"
    )


def _without_offsets(table: str) -> str:
    """What happens if the first commit of a group is lost too."""
    if table == SHARED_GROUPS:
        return (
            "a Kafka group that has no committed offset left skips its unread records by default. "
            "Stop its consumers first. After the recovery, commit its offsets with a Kafka admin "
            "client, or set auto.offset.reset=earliest"
        )
    _, _, name = table.partition(".")
    reset = command_line("quorumlog group reset {} --topic TOPIC --to earliest", name)
    return (
        f"if {readers_in(table)} has no committed offset left, a consumer that starts at latest "
        "(Kafka's default) skips the unread records. Stop the consumers first, and after the "
        f"recovery run `{reset}` for each topic, or name an offset or a time"
    )


def readers_in(table: str) -> str:
    """Whose committed offsets ``table`` holds, for use in a sentence. Empty: it holds none."""
    if table == SHARED_GROUPS:
        return "Kafka consumer groups"
    if table.startswith(GROUP_TABLE):
        return f"group {table.removeprefix(GROUP_TABLE)}"
    if table.startswith(QUEUE_TABLE):
        return f"queue {table.removeprefix(QUEUE_TABLE)}"
    return ""


def _outcome_lines(
    steps: Sequence["PartitionRecovery"], remaining: "dict[str, PartitionRecovery]"
) -> Iterator[str]:
    recovered = [step for step in steps if _name(step) not in remaining]
    for step in steps:
        if (now := remaining.get(_name(step))) is not None:
            reason = now.obstacle or "its plan has changed: run the command again"
            yield f"{_name(step)} is not recovered: {reason}"
    if recovered:
        yield (
            f"recovered {plural(len(recovered), 'partition')}; the cluster adds replicas by "
            "itself, and `quorumlog cluster status` shows what is left to do"
        )
    for topic in sorted({step.topic for step in recovered if step.sets_loss_guard}):
        command = command_line("quorumlog topic alter {} --loss-guard off", topic)
        yield f"when you have dealt with the consequences for {topic}, run `{command}`"


def _document(step: "PartitionRecovery", is_recovered: bool) -> dict[str, Any]:
    return {
        "topic": step.topic,
        "partition": step.partition,
        "down": list(step.down),
        "node": step.node or None,
        "loss": step.loss or None,
        "end_offset": step.end_offset,
        "last_write_ms": step.last_write_ms,
        "quarantined_directory": step.quarantined_directory or None,
        "missing_offsets": step.missing_offsets,
        "unused_directories": list(step.unused_directories),
        "reuses_offsets": step.reuses_offsets,
        "sets_loss_guard": step.sets_loss_guard,
        "consequences": [] if step.obstacle else list(_consequences(step)),
        "obstacle": step.obstacle or None,
        "recovered": is_recovered,
    }
