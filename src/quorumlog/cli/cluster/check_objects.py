"""``quorumlog cluster check-objects``: finds out whether the bucket still has the old records.

The nodes do the check, and this module prints their report. An object is *lost* if it is missing or
differs from what the node has uploaded. It is *archived* if the provider has moved it to a class of
storage that cannot be read at once.

The report also counts the objects by *folder*, which is named after the cluster that has written
them, and by encryption *key*. An operator learns from this which folders and keys are still needed.
"""

import dataclasses
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Final

import click

from quorumlog._base.quoting import command_line
from quorumlog.cli.connect import CliContext, client_options, pass_context, with_client
from quorumlog.cli.output import byte_size, plural, print_json, print_line
from quorumlog.protocol.names import ARCHIVED

if TYPE_CHECKING:
    from quorumlog.client.reports.object_check import LostObject, ObjectReport, PartitionReport

_MAX_NAMED: Final = 5


@click.command("check-objects")
@click.option(
    "--wait",
    "wait_s",
    type=click.FloatRange(min=0),
    default=20.0,
    metavar="SECONDS",
    help="Wait this long for partitions that no node can check.",
)
@client_options
@pass_context
def check_objects(context: CliContext, wait_s: float) -> int:
    """Check that object storage has every segment.

    The nodes compare each object's size and header checksum with their catalogs, without
    downloading records. Deleted topics that can be undeleted are included. The output lists the
    folders and keys in use. Exits with 1 if an object is lost or a partition could not be checked.
    """
    from quorumlog.client.reports.object_check import check_all_objects

    report = with_client(context, lambda client: check_all_objects(client, wait_s))
    if context.json:
        print_json(dataclasses.asdict(report))
    else:
        print_report(report)
    return 0 if report.is_intact else 1


def print_report(report: "ObjectReport") -> None:
    print(f"checked {plural(report.objects, 'object')} ({byte_size(report.size_bytes)})")
    own = {report.cluster_id: f"{report.cluster_id} (this cluster)"}
    print_line(f"folders in use: {_counts(report.folders, own)}")
    print_line(f"keys in use: {_counts(report.keys, {'': 'not encrypted'})}")
    for partition in report.failures:
        _print_failure(partition)
    if report.is_intact:
        print("all objects exist")
    else:
        print("the lists of folders and keys may be incomplete: remove none yet")


def _counts(counts: Mapping[str, int], labels: Mapping[str, str]) -> str:
    named = (f"{labels.get(name, name)}: {count:,}" for name, count in counts.items())
    return ", ".join(named) or "none"


def _print_failure(partition: "PartitionReport") -> None:
    name = f"{partition.topic}/{partition.partition}{' (deleted)' if partition.is_deleted else ''}"
    if partition.error:
        print_line(f"{name} could not be checked: {partition.error}")
    archived = [flawed for flawed in partition.lost if flawed.cause == ARCHIVED]
    lost = [flawed for flawed in partition.lost if flawed.cause != ARCHIVED]
    if lost:
        print_line(f"{name} has lost {plural(len(lost), 'object')}:")
        _print_objects(lost)
    if archived:
        print_line(f"{name} has {plural(len(archived), 'archived object')}:")
        _print_objects(archived)
        # No trim is advised, because it could delete records that are only archived.
        print("  Restore them with the tools of the provider, and run this command again.")
    elif lost:
        _print_last_resort(partition)


def _print_objects(objects: Sequence["LostObject"]) -> None:
    for flawed in objects[:_MAX_NAMED]:
        print_line(f"  {flawed.name} is {flawed.cause}")
    if len(objects) > _MAX_NAMED:
        print_line(f"  and {len(objects) - _MAX_NAMED:,} more, which --json names")


def _print_last_resort(partition: "PartitionReport") -> None:
    """Print how to give up the lost records, so that readers no longer fail at them."""
    # The offset after the last lost record, or 0 if that is unknown.
    end = max(flawed.next_offset for flawed in partition.lost)
    if partition.is_deleted:
        purge = command_line("quorumlog topic purge {}", partition.topic)
        print(f"  Put them back, or give up the topic: `{purge}`")
    elif end and not partition.error:
        trim = command_line(
            "quorumlog topic trim {} --partition {} --before {}",
            partition.topic,
            partition.partition,
            end,
        )
        print(f"  Put them back, or give up the records before {end:,}: `{trim}`")
