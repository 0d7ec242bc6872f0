"""``quorumlog cluster scrub``: lets the nodes check their replicas for corruption now."""

import dataclasses
from typing import TYPE_CHECKING, Final

import click

from quorumlog.cli.connect import CliContext, client_options, pass_context, with_client
from quorumlog.cli.output import byte_size, plural, print_json, print_line
from quorumlog.cli.progress_line import with_progress

if TYPE_CHECKING:
    from quorumlog.client.client import AsyncClient
    from quorumlog.client.reports.scrub import CorruptPlace, ScrubReport, UncheckedReplica

_MAX_UNCHECKED: Final = 20


@click.command()
@click.argument("topics", metavar="[TOPIC]...", nargs=-1)
@click.option("--node", metavar="NAME", help="Scrub only on this node (name or id).")
@client_options
@pass_context
def scrub(context: CliContext, topics: tuple[str, ...], node: str | None) -> int:
    """Check the replicas for corruption now.

    The nodes read their replicas of the TOPICs, or of all topics, tables, groups and the metadata,
    and repair what they can. Exits with 1 if corruption remains, or a node or a replica could not
    be checked. Ctrl-C stops the scrub.
    """
    from quorumlog.client.reports.scrub import ClusterScrub

    async def work(client: "AsyncClient") -> "ScrubReport":
        running = ClusterScrub(client, topics, node)
        return await with_progress(running.run(), lambda: _progress(running.report), context.json)

    report = with_client(context, work)
    if context.json:
        print_json(dataclasses.asdict(report))
    else:
        _print_report(report)
    return 0 if report.is_intact else 1


def _progress(report: "ScrubReport") -> str:
    read_bytes = sum(node.read_bytes for node in report.nodes)
    total_bytes = sum(node.total_bytes for node in report.nodes)
    replicas = plural(sum(node.replicas for node in report.nodes), "replica")
    return (
        f"{read_bytes / max(total_bytes, 1):.0%} read ({byte_size(read_bytes)} of "
        f"{byte_size(total_bytes)}), {replicas} checked"
    )


def _print_report(report: "ScrubReport") -> None:
    for node in report.nodes:
        if node.error:
            print_line(f"{node.name} was not checked: {node.error}")
        else:
            replicas = plural(node.replicas, "replica")
            print_line(f"{node.name}: checked {replicas} ({byte_size(node.read_bytes)})")
    for replica in report.unchecked[:_MAX_UNCHECKED]:
        print_line(f"{_name(replica)} was not checked: {replica.reason}")
    if len(report.unchecked) > _MAX_UNCHECKED:
        print(f"and {len(report.unchecked) - _MAX_UNCHECKED:,} more, which --json names")
    for place in report.corrupt:
        outcome = "repaired" if place.is_repaired else "not repaired"
        print_line(f"{_name(place)}: corruption{_offsets(place)}, {outcome}")
        print_line(f"  {place.file} at byte {place.byte_position}: {place.cause}")
    print(_verdict(report))


def _name(replica: "CorruptPlace | UncheckedReplica") -> str:
    name = "the metadata" if replica.topic is None else f"{replica.topic}/{replica.partition}"
    return f"{name} on {replica.node}"


def _offsets(place: "CorruptPlace") -> str:
    first, end = place.first_offset, place.next_offset
    if first is None:
        return "" if end is None else f" before offset {end}"
    if end is None:
        return f" from offset {first} on"
    if end == first:
        return f" in a batch without records before offset {end}"
    return f" at offset {first}" if end == first + 1 else f" at offsets {first} to {end - 1}"


def _verdict(report: "ScrubReport") -> str:
    places = plural(len(report.corrupt), "corrupt place")
    remaining = sum(not place.is_repaired for place in report.corrupt)
    if remaining:
        return f"{places}, {remaining:,} not repaired: see `quorumlog cluster status`"
    if not report.is_intact:
        return "the scrub is incomplete: run it again when all replicas can be checked"
    return f"{places}, all repaired" if report.corrupt else "no corruption"
