"""The ``quorumlog`` command: its subcommands and error handling.

Exit codes: 0 success, 1 failure, 2 wrong usage, 130 interrupted. An error is printed as one line on
stderr that says what to do, or as a JSON object with ``--json``, but not as a traceback. A group of
commands without a subcommand prints its help on stderr.
"""

import gc
import os
import sys
from collections.abc import Sequence

import click

import quorumlog
from quorumlog._base.runtime.system import open_standard_streams
from quorumlog.cli.access.certs import certs
from quorumlog.cli.access.permissions import can_i, permissions
from quorumlog.cli.access.quota import quota
from quorumlog.cli.access.tokens import token, whoami
from quorumlog.cli.backups.backup import backup, restore
from quorumlog.cli.backups.cluster_backup import (
    cluster_backup,
    cluster_backups,
    cluster_restore,
    topic_restore,
)
from quorumlog.cli.backups.log_import import import_
from quorumlog.cli.checkpoint import checkpoint
from quorumlog.cli.cluster.commands import cluster
from quorumlog.cli.completion import COMPLETE_VARIABLE, complete, completion
from quorumlog.cli.connect import CliContext, Interrupted
from quorumlog.cli.context import context_group
from quorumlog.cli.coordination.kv import kv
from quorumlog.cli.coordination.lock import elect, lock
from quorumlog.cli.debug.commands import debug
from quorumlog.cli.dev import dev
from quorumlog.cli.group import dead_letters, group, queue
from quorumlog.cli.logs.commands import log
from quorumlog.cli.outbox import outbox
from quorumlog.cli.output import print_error, take_any_text
from quorumlog.cli.overview import CommandsByPurpose
from quorumlog.cli.records.consume import consume
from quorumlog.cli.records.produce import produce
from quorumlog.cli.serve import serve
from quorumlog.cli.stopping import exit_within
from quorumlog.cli.stream import stream
from quorumlog.cli.topic import topic
from quorumlog.cli.transaction import transaction
from quorumlog.cli.work import work
from quorumlog.errors import ConfigError, QuorumlogError
from quorumlog.log.format import loops

FAILED = 1
USAGE = 2
INTERRUPTED = 130


def _print_version(context: click.Context, option: click.Parameter, is_given: bool) -> None:
    if is_given and not context.resilient_parsing:
        click.echo(f"quorumlog {quorumlog.__version__}\nloops: {loops.in_use()}")
        context.exit()


@click.group(
    name="quorumlog",
    cls=CommandsByPurpose,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100},
    epilog="Begin with `quorumlog dev` (a cluster in one terminal) or `quorumlog serve` (a node).",
)
@click.option(
    "--version",
    is_flag=True,
    is_eager=True,
    expose_value=False,
    callback=_print_version,
    help="Show the version and exit.",
)
def cli() -> None:
    """A replicated, append-only commit log.

    Options follow the command: `quorumlog topic list --server HOST:PORT`.
    """


cli.add_section("Most used commands", dev, serve, topic, produce, consume, cluster)
cli.add_section("Consumer groups and queues", group, checkpoint, work, queue, dead_letters)
cli.add_section("Event stores", stream)
cli.add_section("Tables, locks, transactions and the outbox", kv, lock, elect, transaction, outbox)
cli.add_section("Security and quotas", certs, token, permissions, quota, whoami, can_i)
cli.add_section("Backups and files on disk", backup, restore, import_, log)
cli.add_section("Setup and bug reports", context_group, completion, debug)
for command in (cluster_backup, cluster_backups, cluster_restore):
    cluster.add_command(command)
topic.add_command(topic_restore)


def main() -> None:
    """The entry point of the ``quorumlog`` script."""
    open_standard_streams()
    if instruction := os.environ.get(COMPLETE_VARIABLE):
        complete(cli, instruction)
    context = CliContext()
    code = run(sys.argv[1:], context)
    if context.exit_timeout_s is not None:
        exit_within(context.exit_timeout_s, code)
    if not context.runs_user_code:
        # The end of Python would search all classes and modules for cycles, and free them.
        gc.freeze()
    sys.exit(code)


def run(arguments: Sequence[str], context: CliContext | None = None) -> int:
    """Run one command and return its exit code.

    Args:
        context: tests pass one with their own transport.
    """
    context = context or CliContext()
    # Disable the log output of gRPC's C core, which would be mixed with the output of commands and
    # nodes. This must be set before gRPC is imported.
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")
    os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "false")
    take_any_text()
    try:
        outcome = cli.main(
            args=list(arguments), prog_name="quorumlog", standalone_mode=False, obj=context
        )
        sys.stdout.flush()
        return outcome if isinstance(outcome, int) else 0
    except click.exceptions.NoArgsIsHelpError as error:
        print(error.format_message(), file=sys.stderr)
        return USAGE
    except click.UsageError as error:
        where = error.ctx.command_path if error.ctx is not None else "quorumlog"
        message = _misplaced_option(error) or error.format_message().rstrip(".")
        print_error(f"{message}: see `{where} --help`", "USAGE", {}, context.json)
        return USAGE
    except ConfigError as error:
        print_error(str(error), error.reason, error.details(), context.json)
        return USAGE
    except QuorumlogError as error:
        print_error(str(error), error.reason, error.details(), context.json)
        return FAILED
    except (Interrupted, KeyboardInterrupt, click.Abort):
        print_error("interrupted", "INTERRUPTED", {}, context.json)
        return INTERRUPTED
    except (BrokenPipeError, SystemExit):
        # The reader of the output has closed the pipe, as `head` does (click raises SystemExit for
        # this). The rest of the buffer is dropped.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return 0
    except click.ClickException as error:
        print_error(error.format_message(), "FAILED", {}, context.json)
        return FAILED
    except OSError as error:
        print_error(str(error), "OS_ERROR", {}, context.json)
        return FAILED
    except Exception as error:
        if sys.flags.dev_mode:
            raise
        print_error(
            f"this is a bug in quorumlog: {type(error).__name__}: {error} "
            "(`python -X dev -m quorumlog ...` shows where)",
            "INTERNAL",
            {},
            context.json,
        )
        return FAILED


def _misplaced_option(error: click.UsageError) -> str | None:
    """Return the message for an option before the command that it belongs to, otherwise None."""
    if not isinstance(error, click.NoSuchOption) or error.ctx is None:
        return None
    group = error.ctx.command
    option = error.option_name
    if not isinstance(group, click.Group) or not _has_option(group, option):
        return None
    return (
        f"{option} must follow the command, as in `{error.ctx.command_path} COMMAND {option} ...`"
    )


def _has_option(command: click.Command, option: str) -> bool:
    """Whether ``command`` or a command below it has ``option``."""
    if isinstance(command, click.Group):
        return any(_has_option(subcommand, option) for subcommand in command.commands.values())
    return any(option in parameter.opts for parameter in command.params)
