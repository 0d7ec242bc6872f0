"""``quorumlog import``: makes the first node of a new cluster from embedded logs and tables.

It is for a program that began with an embedded log, and now needs a cluster.
``quorumlog.backups.log_import`` does the work. To import the rows of a file into a topic, there is
``quorumlog produce``.
"""

from dataclasses import asdict

import click

from quorumlog.cli.backups.backup import (
    print_left_out,
    print_next_steps,
    print_warnings,
)
from quorumlog.cli.connect import CliContext, pass_context
from quorumlog.cli.logs.commands import json_option
from quorumlog.cli.output import print_json


@click.command("import")
@click.argument("sources", metavar="[DIR]...", nargs=-1)
@click.option(
    "--topic",
    "topics",
    metavar="NAME",
    multiple=True,
    help="Import the log as this topic. With several DIRs, name a topic for each, in their order.",
)
@click.option(
    "--tables",
    metavar="PATH",
    multiple=True,
    help="Import all tables of this directory of `open_tables`. Repeatable.",
)
@click.option(
    "--data-dir", metavar="NEW", required=True, help="Create this directory for the new node."
)
@click.option(
    "--keys",
    metavar="FILE",
    multiple=True,
    help="Read encrypted logs with this key file. Repeatable. The new node needs only the last "
    "file.",
)
@click.option(
    "--allow-missing",
    is_flag=True,
    help="Import the copy of a replica even if it lacks records in object storage.",
)
@json_option
@pass_context
def import_(
    context: CliContext,
    sources: tuple[str, ...],
    topics: tuple[str, ...],
    tables: tuple[str, ...],
    data_dir: str,
    keys: tuple[str, ...],
    allow_missing: bool,
) -> int:
    """Create a cluster from embedded logs, stores and tables.

    Records keep their offsets, versions and ids. DIR is an embedded log or event store; it is not
    changed, and must not be open. NEW becomes the first node's data directory: start it with
    `quorumlog serve --data-dir NEW`, or connect to `file:NEW`.
    """
    from quorumlog.backups.log_import import import_logs

    if not sources and not tables:
        raise click.UsageError("name a DIR with --topic, or a directory with --tables")
    if not len(sources) == len(topics) == len(set(topics)):
        raise click.UsageError("each DIR needs one --topic with a name of its own")
    print_warnings()
    imported = import_logs(
        dict(zip(topics, sources, strict=True)),
        data_dir,
        tables=tables,
        keys=keys,
        allow_missing=allow_missing,
    )
    if context.json:
        print_json({"directory": data_dir, **asdict(imported), "complete": not imported.left_out})
        return 0
    for topic in imported.topics:
        records = f"offsets [{topic.start_offset}, {topic.end_offset})"
        print(f"imported {records} as topic {topic.name}")
    print_left_out(imported.left_out)
    for name in imported.tables:
        print(f"imported table {name}")
    print_next_steps(data_dir, keys)
    if not keys:
        print(f'or use it without `quorumlog serve`: quorumlog.connect("file:{data_dir}")')
    return 0
