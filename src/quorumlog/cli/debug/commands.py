"""``quorumlog debug bundle``: collects what a bug report needs into one archive."""

import os
from datetime import UTC, datetime

import click

from quorumlog._base.quoting import escaped
from quorumlog._shared.net.addresses import parse_address
from quorumlog.cli.connect import CliContext, Seconds, pass_context, run_async, server_options
from quorumlog.cli.output import byte_size, plural, print_json
from quorumlog.errors import ConfigError


@click.group()
def debug() -> None:
    """Collect information for a bug report."""


@debug.command()
@click.argument("file", required=False)
@click.option(
    "--http",
    multiple=True,
    metavar="[http://]HOST:PORT",
    help="Get metrics from this HTTP port, with the token (repeatable). [default: the ports "
    "that the nodes announce]",
)
@click.option("--config", metavar="FILE", help="Add the settings of the node that uses FILE.")
@click.option(
    "--data-dir",
    metavar="DIR",
    help="Add the names and sizes of the files in DIR. [default: from --config]",
)
@click.option(
    "--log",
    "logs",
    multiple=True,
    metavar="FILE",
    help="Add the last lines of this log output of a node (repeatable). -: read stdin.",
)
@click.option(
    "--log-lines",
    type=click.IntRange(1),
    default=10_000,
    show_default=True,
    metavar="N",
    help="Add N lines of each log, and at most 16 MiB.",
)
@click.option(
    "--timeout",
    "timeout_s",
    type=Seconds(0.1),
    default=10.0,
    show_default=True,
    metavar="SECONDS",
    help="Wait this long for the cluster, and this long again for its nodes and consumer groups.",
)
@server_options
@pass_context
def bundle(
    context: CliContext,
    file: str | None,
    http: tuple[str, ...],
    config: str | None,
    data_dir: str | None,
    logs: tuple[str, ...],
    log_lines: int,
    timeout_s: float,
) -> None:
    """Write a ZIP file for a bug report, without records or secrets.

    It has versions, status, topics, groups and metrics. The command lists what it could not
    collect, and exits with 0 once FILE is written, even if the cluster is down. The default name is
    quorumlog-debug-TIME.zip.
    """
    from quorumlog.cli.debug.bundle import Bundle, add_cluster, add_node, add_versions

    # Only a check, so that a malformed address fails before the file is created.
    for address in http:
        parse_address("--http", address.removeprefix("http://"))
    context.timeout_s = timeout_s
    path = file or f"quorumlog-debug-{datetime.now(UTC):%Y%m%dT%H%M%SZ}.zip"
    try:
        # First, so that a wrong path fails before the wait. Only this user can read the file.
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    except OSError as error:
        raise ConfigError(
            f"{path} cannot be created: {error.strerror}: name another FILE"
        ) from error
    try:
        with open(descriptor, "wb") as output:
            parts = Bundle()
            add_versions(parts)
            add_node(parts, config, data_dir, logs, log_lines)
            run_async(add_cluster(parts, context, http))
            manifest = parts.write(output)
    except BaseException:
        os.remove(path)
        raise
    if context.json:
        print_json({"path": path} | manifest)
        return
    for name, reason in manifest["missing"].items():
        print(escaped(f"missing {name}: {reason}"))
    size = f"{plural(len(manifest['files']), 'file')}, {byte_size(os.path.getsize(path))}"
    print(f"wrote {path} ({size}). It has names and addresses: read it before you publish it")
