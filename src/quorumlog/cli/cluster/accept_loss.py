"""``quorumlog cluster accept-loss``: gives up batches of which no intact copy is left.

The nodes make the plan and carry it out. This module prints it, and the outcome.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

import click

from quorumlog._base.quoting import command_line
from quorumlog.cli.cluster.recover_partitions import readers_in
from quorumlog.cli.connect import CliContext, client_options, pass_context, with_client
from quorumlog.cli.output import print_json, print_line, print_note
from quorumlog.protocol.names import KAFKA_TRANSACTIONS

if TYPE_CHECKING:
    from quorumlog.client.client import AsyncClient
    from quorumlog.protocol._pb.quorumlog_pb2 import AcceptLossResponse, LostBatches

_CONTENTS: Final = {
    "records": "records",
    "transaction": "records of a Kafka transaction",
    "commands": "commands, such as checkpoints, transaction ends or deletions of streams",
    "raft": "an election or a change of the replicas",
}
_UNKNOWN: Final = "the headers are destroyed, so there may be commands among them"


@dataclass(frozen=True, slots=True)
class _Result:
    """
    Attributes:
        left: the plan after the acceptance. None: nothing was tried.
        is_checked: False if nothing is known to be damaged, but a scrub has not confirmed that.
    """

    topic: str
    partition: int
    plan: "AcceptLossResponse"
    left: "AcceptLossResponse | None"
    is_checked: bool

    @property
    def is_done(self) -> bool:
        now = self.left or self.plan
        return self.is_checked and not (now.lost or now.obstacles)

    def remains(self, batches: "LostBatches") -> bool:
        return any(
            each.first_index < batches.next_index and batches.first_index < each.next_index
            for each in (self.left or self.plan).lost
        )


@click.command("accept-loss")
@click.argument("topic")
@click.argument("partition", type=click.IntRange(0, 2**31 - 1))
@click.option("--yes", is_flag=True, help="Give up the batches instead of only showing them.")
@client_options
@pass_context
def accept_loss(context: CliContext, topic: str, partition: int, yes: bool) -> int:
    """Give up corrupt batches of which no copy is left.

    Without --yes, the command only shows what would be lost. With it, readers skip these offsets,
    and all other records stay. The partition needs no leader. If no node knows of corruption, the
    topic is scrubbed first. Exits with 1 if corruption remains.
    """
    from quorumlog.client.admin import loss_acceptance

    async def work(client: "AsyncClient") -> _Result:
        plan, is_checked = await loss_acceptance.plan_loss(client, topic, partition), True
        if not (plan.lost or plan.obstacles):
            print_note(f"no node knows of a lost batch: scrubbing {topic}", context.json)
            is_intact = await _scrub(client, topic, partition)
            plan = await loss_acceptance.plan_loss(client, topic, partition)
            is_checked = is_intact or bool(plan.lost or plan.obstacles)
        left = None
        if yes and plan.lost:
            left = await loss_acceptance.accept_loss(client, topic, partition, plan)
        return _Result(topic, partition, plan, left, is_checked)

    result = with_client(context, work)
    if context.json:
        print_json(_document(result))
    else:
        for line in (*_plan_lines(result), *_outcome_lines(result)):
            print_line(line)
    return 0 if result.is_done else 1


async def _scrub(client: "AsyncClient", topic: str, partition: int) -> bool:
    """Nodes forget their damage at a restart. Returns whether the partition is intact on those
    that answer."""
    from quorumlog.client.reports.scrub import ClusterScrub

    report = await ClusterScrub(client, [topic], None).run()
    faulty = {each.partition for each in report.unchecked}
    faulty |= {each.partition for each in report.corrupt if not each.is_repaired}
    has_answer = any(not node.error for node in report.nodes)
    return has_answer and partition not in faulty


def _plan_lines(result: _Result) -> Iterator[str]:
    plan, name = result.plan, f"{result.topic}/{result.partition}"
    if plan.lost:
        yield f"{name} has no intact copy of:"
    for batches in plan.lost:
        yield f"  {_place(batches)}: {_CONTENTS.get(batches.content, _UNKNOWN)}"
    for node in plan.unanswered:
        yield f"{node.name} was not checked: {node.reason}"
    yield from _consequences(result.topic, plan)


def _place(batches: "LostBatches") -> str:
    first, end = batches.first_offset, batches.next_offset
    if first == end:
        return f"before offset {first}"
    return f"offset {first}" if end == first + 1 else f"offsets {first} to {end - 1}"


def _consequences(topic: str, plan: "AcceptLossResponse") -> Iterator[str]:
    """What the loss means for programs."""
    if not plan.lost:
        return
    contents = {each.content for each in plan.lost}
    if plan.unanswered:
        yield (
            "a node that was not checked may have a copy: accept the loss only if it is gone for "
            "good. If it returns afterwards, it keeps these batches, and the replicas differ"
        )
    if any(each.first_offset < each.next_offset for each in plan.lost):
        yield "a backup may have these records: restore it elsewhere, and write them again"
        yield from _table_consequences(topic) if plan.is_table else _topic_consequences()
    if "transaction" in contents:
        yield "the other records of that Kafka transaction stay, so readers see only a part of it"
    if not contents <= {"records", "transaction", "raft"}:
        yield (
            "unless the leader has applied a lost command, it is undone: a checkpoint or a fencing "
            "token goes back, and a Kafka transaction is aborted here, even if it was committed. "
            "Deleted records and truncated events may return: remove them again"
        )
    if plan.sets_loss_guard:
        yield (
            f"locks, fenced writes and transactions across partitions are refused in {topic} until "
            "you have dealt with the consequences, and turn off its loss guard"
        )


def _topic_consequences() -> Iterator[str]:
    yield (
        "consumers, groups and queues skip these offsets without an error. A read model that is "
        "built from now on lacks the records, and differs from those that have read them"
    )
    yield (
        "an event stream or a key that had a record there loses it. If that was its newest, its "
        "version goes back: check these streams, and restart the writers that remember a version. "
        "A lost deletion is undone: repeat it, or if the stream was used again since, truncate it "
        "before its first newer event"
    )


def _table_consequences(table: str) -> Iterator[str]:
    if table == KAFKA_TRANSACTIONS:
        yield "Kafka transactions may lose their state: restart the transactional producers"
    elif readers := readers_in(table):
        yield (
            f"the committed offsets of {readers} may go back, so records are redelivered, and "
            "exactly-once outputs are written twice: stop the consumers first, and check the "
            "offsets afterwards"
        )
    else:
        yield (
            "keys that were last written there go back to their earlier value, or disappear, and "
            "deleted ones may return. A lock that was granted there is forgotten: stop its holder"
        )


def _outcome_lines(result: _Result) -> Iterator[str]:
    plan, left, name = result.plan, result.left, f"{result.topic}/{result.partition}"
    for node in (left or plan).obstacles:
        yield f"on {node.name}: {node.reason}"
    if left is None and plan.lost:
        yield "nothing was changed: to give up these batches, run the command with --yes"
    elif left is None and result.is_done:
        yield f"{name} has no lost batch: there is nothing to do"
    elif left is None:
        yield f"{name} has no batch to give up, but is not intact: see `quorumlog cluster status`"
    elif result.is_done:
        yield f"accepted the loss: {name} is readable again, and keeps all other records"
    else:
        places = ", ".join(map(_place, left.lost)) or "see above"
        advice = left.offline_advice or "Run the command again, or see `quorumlog cluster status`"
        yield f"corruption remains in {name} ({places}). {advice}"
    if left is not None and plan.sets_loss_guard and not (left.lost and left.offline_advice):
        command = command_line("quorumlog topic alter {} --loss-guard off", result.topic)
        yield f"when you have dealt with the consequences, run `{command}`"


def _document(result: _Result) -> dict[str, Any]:
    plan = result.plan
    return {
        "topic": result.topic,
        "partition": result.partition,
        "lost": [
            {
                "first_offset": each.first_offset,
                "next_offset": each.next_offset,
                "content": each.content,
                "accepted": not result.remains(each),
            }
            for each in plan.lost
        ],
        "unanswered": [{"node": each.name, "reason": each.reason} for each in plan.unanswered],
        "obstacles": [
            {"node": each.name, "reason": each.reason} for each in (result.left or plan).obstacles
        ],
        "sets_loss_guard": plan.sets_loss_guard,
        "consequences": list(_consequences(result.topic, plan)),
        "done": result.is_done,
    }
