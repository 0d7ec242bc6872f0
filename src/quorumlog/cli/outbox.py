"""``quorumlog outbox``: runs the relay of a transactional outbox.

The relay appends the rows of an outbox to their topics. ``quorumlog.outbox`` does that. This module
connects to the database, by a URL or by the settings of Django, and stops at a signal.
"""

import asyncio
import logging
import signal
from contextlib import suppress
from typing import TYPE_CHECKING

import click

from quorumlog._base.runtime.tasks import start_task
from quorumlog.cli import handlers
from quorumlog.cli.connect import CliContext, client_options, pass_context, with_client
from quorumlog.cli.output import plural, print_json, print_line
from quorumlog.errors import ConfigError

if TYPE_CHECKING:
    from sqlalchemy import Engine

    from quorumlog.client.client import AsyncClient
    from quorumlog.outbox import AsyncRelay, FailedRow


@click.group()
def outbox() -> None:
    """Move records from an SQL table to their topics."""


@outbox.command()
@click.option(
    "--database",
    envvar="OUTBOX_DATABASE_URL",
    metavar="URL",
    help="SQLAlchemy URL, with a synchronous driver. [default: $OUTBOX_DATABASE_URL]",
)
@click.option(
    "--django",
    "settings",
    metavar="SETTINGS",
    help="Use the database in this Django settings module, instead of --database.",
)
@click.option(
    "--django-database",
    "alias",
    metavar="ALIAS",
    help="Use this entry of DATABASES. [default: default]",
)
@click.option(
    "--table",
    default="quorumlog_outbox",
    show_default=True,
    metavar="[SCHEMA.]NAME",
    help="Read the outbox with this name.",
)
@click.option(
    "--once", is_flag=True, help="Exit after the existing rows, with code 1 if rows have failed."
)
@click.option(
    "--database-timeout",
    type=click.FloatRange(min=0.1),
    default=10.0,
    show_default=True,
    metavar="SECONDS",
    help="Timeout for database calls.",
)
@client_options
@pass_context
def relay(
    context: CliContext,
    database: str | None,
    settings: str | None,
    alias: str | None,
    table: str,
    once: bool,
    database_timeout: float,
) -> int:
    """Append the rows of an outbox to their topics, exactly once.

    It runs until SIGTERM or Ctrl-C. Of several relays for one outbox, one is active and the others
    stand by.
    """
    # First, because it says how to install SQLAlchemy.
    from quorumlog.outbox import AsyncRelay, Outbox  # isort: skip
    from sqlalchemy.exc import SQLAlchemyError

    context.runs_user_code = True
    from quorumlog.outbox.database import Database, describe
    from quorumlog.server.node.main import configure_logging

    context.creates_directory = True  # that of a `file:` address, if it does not exist
    schema, _, name = table.rpartition(".")
    source = Outbox(name=name, schema=schema or None)
    engine = _chosen_engine(database, settings, alias)
    # The settings of Django may have configured logging already.
    has_logging = settings is not None and logging.getLogger().handlers
    if not (once or has_logging):
        configure_logging("info", "json" if context.json else "auto")

    def relay_of(client: "AsyncClient") -> AsyncRelay:
        return AsyncRelay(source, engine, client, database_timeout_s=database_timeout)

    async def drain(client: "AsyncClient") -> "tuple[int, list[FailedRow]]":
        """For ``--once``: return the number of appended records, and the rows that have failed."""
        appended = await relay_of(client).drain()
        limited = Database(engine, database_timeout)
        try:
            return appended, await limited.run(source.failed)
        finally:
            await limited.close()

    try:
        if not once:
            return with_client(context, lambda client: _until_terminated(relay_of(client)))
        appended, failed = with_client(context, drain)
    except SQLAlchemyError as error:
        raise click.ClickException(f"the outbox cannot be used: {describe(error)}") from error
    finally:
        engine.dispose()
    if context.json:
        print_json({"appended": appended, "failed": [row._asdict() for row in failed]})
    else:
        print(f"Appended {plural(appended, 'record')}.")
        for row in failed:
            print_line(f"Row {row.id} has failed: {row.error}")
    return 1 if failed else 0


def _chosen_engine(url: str | None, settings: str | None, alias: str | None) -> "Engine":
    """Return the engine for ``--database`` or for ``--django``."""
    if settings is None:
        if alias is not None:
            raise click.UsageError("--django-database needs --django")
        if url is None:
            raise click.UsageError("the database is missing: give --database or --django")
        return _engine_of(url)
    source = click.get_current_context().get_parameter_source("database")
    # A URL that is only in the environment gives way to --django.
    if source is click.core.ParameterSource.COMMANDLINE:
        raise click.UsageError("--database and --django exclude each other")
    handlers.set_up_django(settings)
    from django.db import connections

    from quorumlog.outbox.django_engine import engine_of

    connections.close_all()  # those that apps have opened at their start
    if (alias := alias or "default") not in connections:
        raise ConfigError(f"--django-database must be one of {list(connections)}, not {alias!r}")
    engine: Engine = engine_of(connections[alias])
    return engine


def _engine_of(url: str) -> "Engine":
    from sqlalchemy import create_engine, make_url
    from sqlalchemy.exc import ArgumentError

    try:
        dialect = make_url(url).get_dialect()
        if dialect.is_async:
            raise ConfigError("the driver in --database needs asyncio: name another one")
        # PgBouncer before 1.21 loses prepared statements, and a URL cannot turn them off.
        options = {"prepare_threshold": None} if dialect.driver == "psycopg" else {}
        return create_engine(url, pool_pre_ping=True, connect_args=options)
    except ImportError as error:
        raise ConfigError(f"the driver of the database is missing: install {error.name}") from error
    except ConfigError:
        raise
    except (ArgumentError, ValueError) as error:
        # Without the URL, which may contain a password.
        raise ConfigError(
            "--database must be a SQLAlchemy URL, such as postgresql+psycopg://USER@HOST/NAME"
        ) from error


async def _until_terminated(relay: "AsyncRelay") -> int:
    """Run the relay until SIGTERM, and return the exit code. Its own error is raised."""
    running = start_task(relay.run())
    loop = asyncio.get_running_loop()
    with suppress(NotImplementedError):  # Windows
        loop.add_signal_handler(signal.SIGTERM, running.cancel)
    try:
        await asyncio.wait([running])
    finally:
        with suppress(NotImplementedError):
            loop.remove_signal_handler(signal.SIGTERM)
        running.cancel()
        with suppress(asyncio.CancelledError):
            await running
    return 0
