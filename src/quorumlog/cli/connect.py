"""The common options of all commands that connect to a cluster, their client and event loop.

The options store their values in a :class:`CliContext`, so a command has no arguments for them. It
passes that object to :func:`with_client`. The cluster is the first of these that is set:

1. ``--context``, which names stored servers and credentials, or ``--server``.
2. ``QUORUMLOG_SERVER``.
3. ``QUORUMLOG_CONTEXT``, or else the current context.
4. ``DEFAULT_SERVER``.

The word *context* has three meanings here. A *named context* (``context_file.py``) is a stored set
of servers and credentials, and one of them can be the current one. A ``CliContext`` holds the
options of this run. A ``click.Context`` is click's own object, which carries the ``CliContext``.
"""

import asyncio
import math
import os
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, TypeVar

import click

from quorumlog.cli.context_file import Access, load_contexts

if TYPE_CHECKING:
    from quorumlog._shared.net.tls.settings import Tls
    from quorumlog.client.blocking.client import Client
    from quorumlog.client.client import AsyncClient
    from quorumlog.client.transport import Connector

T = TypeVar("T")
Command = TypeVar("Command", bound=Callable[..., Any])

SERVER_VARIABLE: Final = "QUORUMLOG_SERVER"
CONTEXT_VARIABLE: Final = "QUORUMLOG_CONTEXT"
DEFAULT_SERVER: Final = "127.0.0.1:7400"


TLS_OPTIONS: Final = {
    "ca": "Use TLS, and trust the CA certificates in FILE.",
    "cert": "Client certificate for mTLS.",
    "key": "Private key for --tls-cert.",
}


@dataclass(slots=True)
class CliContext:
    """The values of the common options.

    Attributes:
        servers, tls_ca, tls_cert, tls_key, token_file, context_name: only from flags.
            :func:`chosen_access` adds the environment and the named contexts.
        connector: a transport that replaces the network. Only tests set it.
        environment: that of the user, without the variables that this process sets for itself.
        exit_timeout_s: after the command, the process waits no longer than this for its threads.
        creates_directory: the command stores something even if there is no data yet. For all other
            commands, the directory of a ``file:`` address must exist.
        runs_user_code: the command imports modules of the user, whose objects must be finalized.
    """

    json: bool = False
    servers: list[str] = field(default_factory=list)
    tls_ca: str | None = None
    tls_cert: str | None = None
    tls_key: str | None = None
    token_file: str | None = None
    timeout_s: float = 30.0
    connector: "Connector | None" = None
    environment: dict[str, str] = field(default_factory=lambda: dict(os.environ))
    exit_timeout_s: float | None = None
    context_name: str | None = None
    creates_directory: bool = False
    runs_user_code: bool = False


class Interrupted(Exception):
    """Raised after Ctrl-C instead of KeyboardInterrupt, for which click would print a line."""


class Seconds(click.FloatRange):
    """The type of an option with a finite time of at least ``lowest_s``."""

    name = "seconds"

    def __init__(self, lowest_s: float) -> None:
        super().__init__(min=lowest_s)

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        seconds = super().convert(value, param, ctx)
        if not math.isfinite(seconds):
            self.fail(f"{value!r} is not a number of seconds", param, ctx)
        return seconds


pass_context = click.make_pass_decorator(CliContext)

topic_id_option = click.option(
    "--topic-id",
    metavar="ID",
    help=(
        "Fail unless the topic has this id, shown by `topic describe`. A recreated topic has "
        "other offsets."
    ),
)

fencing_token_option = click.option(
    "--fencing-token",
    type=click.IntRange(1, (1 << 63) - 1),
    metavar="N",
    help="Write with the fencing token N, and fail if a partition has a newer one.",
)


def client_options(command: Command) -> Command:
    """Add ``--server``, ``--context``, ``--tls-*``, ``--token-file``, ``--timeout`` and
    ``--json``, which set the fields of the CliContext."""
    return _with_options(command, 30.0)


def record_options(command: Command) -> Command:
    """Like :func:`client_options`, with a longer timeout for commands that append or read
    records."""
    return _with_options(command, 120.0)


def server_options(command: Command) -> Command:
    """Like :func:`client_options`, for a command whose ``--timeout`` has another meaning."""
    return _server_option(json_option(command))


def _with_options(command: Command, timeout_s: float) -> Command:
    timeout_option = click.option(
        "--timeout",
        type=click.FloatRange(min=0.1),
        default=timeout_s,
        show_default=True,
        metavar="SECONDS",
        expose_value=False,
        callback=_store("timeout_s"),
        help="Timeout.",
    )
    return _server_option(timeout_option(json_option(command)))


def json_option(command: Command) -> Command:
    return click.option(
        "--json", is_flag=True, expose_value=False, callback=_store("json"), help="Print JSON."
    )(command)


def _server_option(command: Command) -> Command:
    # Not the token itself, because other users of a machine can see the arguments of a process.
    command = click.option(
        "--token-file",
        metavar="FILE",
        expose_value=False,
        callback=_store("token_file"),
        help="Authenticate with the token in FILE. [default: the token in $QUORUMLOG_TOKEN]",
    )(command)
    for name, text in reversed(TLS_OPTIONS.items()):
        command = click.option(
            f"--tls-{name}",
            metavar="FILE",
            expose_value=False,
            callback=_store(f"tls_{name}"),
            help=f"{text} [default: $QUORUMLOG_TLS_{name.upper()}]",
        )(command)
    command = click.option(
        "--context",
        metavar="CONTEXT",
        expose_value=False,
        callback=_store("context_name"),
        help="Use the servers and credentials of this context, and ignore the environment. "
        f"[default without a server: ${CONTEXT_VARIABLE}, or the current context]",
    )(command)
    return click.option(
        "--server",
        multiple=True,
        metavar="ADDRESS",
        expose_value=False,
        callback=_store("servers"),
        help="Connect to any running node at HOST:PORT (repeatable), or use file:DIRECTORY. "
        "[default: "
        f"${SERVER_VARIABLE} (separated by commas), a context, or {DEFAULT_SERVER}]",
    )(command)


def _store(name: str) -> Callable[[click.Context, click.Parameter, Any], None]:
    def callback(context: click.Context, parameter: click.Parameter, value: Any) -> None:
        state = context.ensure_object(CliContext)
        setattr(state, name, list(value) if isinstance(value, tuple) else value)

    return callback


def new_client(context: CliContext) -> "AsyncClient":
    """Create a client for the running event loop."""
    servers, settings = _client_arguments(context)
    # Only now, because the node of a directory starts during these imports.
    from quorumlog.client.client import AsyncClient

    client = AsyncClient(*servers, **settings)
    client._nodes.advises_in_python = False
    return client


def new_sync_client(context: CliContext) -> "Client":
    """Create a client whose leases are renewed while the calling thread blocks."""
    servers, settings = _client_arguments(context)
    from quorumlog.client.blocking.client import Client

    client = Client(*servers, **settings)
    client._client._nodes.advises_in_python = False
    return client


def _client_arguments(context: CliContext) -> tuple[list[str], dict[str, Any]]:
    from quorumlog.client.defaults import DEFAULT_CONNECT_TIMEOUT_S
    from quorumlog.local.connect import client_arguments

    limits_s = context.timeout_s, min(DEFAULT_CONNECT_TIMEOUT_S, context.timeout_s)
    servers, settings = client_arguments(*destination(context), *limits_s)
    return servers, {"connector": context.connector} | settings


def destination(
    context: CliContext,
) -> "tuple[list[str] | Connector, Tls | None, str | Path | None]":
    """Return the servers or a transport, the TLS files, and the token as a client takes it.

    The token None lets the client read ``QUORUMLOG_TOKEN``. With an empty one, it sends no token.
    """
    from quorumlog.errors import InvalidArgument
    from quorumlog.local.connect import one_address, place_at
    from quorumlog.protocol.directory_address import DirectoryAddress

    name, access = chosen_access(context)
    try:
        address = one_address(*access.servers) if access.servers else one_address(None)
        must_exist = not context.creates_directory
        # "rwc" would create the directory, and a mistyped path would look like an empty cluster.
        if must_exist and isinstance(address, DirectoryAddress) and address.mode == "rwc":
            address = address._replace(mode="rw")
        place = place_at(address)
    except InvalidArgument as error:
        source = "--server" if access.servers else SERVER_VARIABLE
        hint = f"context {name}" if name else source
        raise click.BadParameter(str(error), param_hint=hint) from error
    if access.token_file is None:
        # With None, the client would send the token of the environment.
        return place, tls_in(access), "" if name else None
    hint = "--token-file" if context.token_file is not None else f"the token of context {name}"
    return place, tls_in(access), checked_token_file(access.token_file, hint)


def chosen_directories(context: CliContext) -> list[str]:
    """Return the path of the command's ``file:`` address, or an empty list for another address."""
    from quorumlog.errors import InvalidArgument
    from quorumlog.local.connect import one_address
    from quorumlog.protocol.directory_address import DirectoryAddress

    _, access = chosen_access(context)
    try:
        address = one_address(*access.servers) if access.servers else one_address(None)
    except InvalidArgument:
        return []  # `destination` reports it
    return [address.path] if isinstance(address, DirectoryAddress) else []


def chosen_access(context: CliContext) -> tuple[str | None, Access]:
    """Return the name of the context that applies, if any, and the servers and credentials.

    A context and the environment are never mixed, because they may belong to different clusters.
    """
    names = "tls_ca", "tls_cert", "tls_key", "token_file"
    flags = {name: value for name in names if (value := getattr(context, name)) is not None}
    if context.context_name is not None:
        if context.servers:
            raise click.UsageError("--context and --server exclude each other")
        return context.context_name, replace(load_contexts().get(context.context_name), **flags)
    if not context.servers and not variable(SERVER_VARIABLE):
        contexts = load_contexts()
        if name := variable(CONTEXT_VARIABLE) or contexts.current:
            given = [f"--{flag.replace('_', '-')}" for flag, path in flags.items() if path]
            given += credential_variables()
            if given:
                raise click.UsageError(
                    f"{given[0]} may belong to context {name} or to {DEFAULT_SERVER}, so the "
                    f"command must name its cluster with --context {name} or with --server"
                )
            return name, contexts.get(name)
    tls = {f"tls_{file}": os.environ.get(f"QUORUMLOG_TLS_{file.upper()}") for file in TLS_OPTIONS}
    return None, Access(context.servers, **(tls | flags))


def variable(name: str) -> str:
    """Return a variable of the environment. One that lists nothing counts as not set."""
    return os.environ.get(name, "").replace(",", " ").strip()


def credential_variables() -> list[str]:
    """Return the names of the variables with credentials that are set."""
    names = ["QUORUMLOG_TOKEN", *(f"QUORUMLOG_TLS_{name.upper()}" for name in TLS_OPTIONS)]
    return [name for name in names if variable(name)]


def tls_in(access: Access) -> "Tls | None":
    from quorumlog._shared.net.tls.settings import tls_of

    return tls_of({f"--tls-{name}": getattr(access, f"tls_{name}") for name in TLS_OPTIONS})


def checked_token_file(path: str, hint: str) -> str | Path:
    """Return ``path`` if its file has a token, or the token if it can be read only once. ``hint``
    says in an error where the path comes from."""
    from quorumlog._shared.permissions.tokens import can_read_again, read_token
    from quorumlog.errors import ConfigError

    try:
        token = read_token(path)
    except ConfigError as error:
        raise click.BadParameter(str(error), param_hint=hint) from None
    return Path(path) if can_read_again(path) else token


def with_client(context: CliContext, work: "Callable[[AsyncClient], Coroutine[Any, Any, T]]") -> T:
    """Run ``work`` with a new client, and close the client afterwards."""

    async def main() -> T:
        async with new_client(context) as client:
            return await work(client)

    return run_async(main())


def run_async(main: Coroutine[Any, Any, T]) -> T:
    """Run ``main`` in a new event loop. Ctrl-C cancels it and raises Interrupted."""
    from quorumlog._base.runtime.loop_thread import new_event_loop

    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        try:
            return runner.run(main)
        except KeyboardInterrupt:
            raise Interrupted from None
