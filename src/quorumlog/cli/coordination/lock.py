"""``quorumlog lock`` and ``quorumlog elect``: run a command while a lock is held, and show or
revoke its holders."""

import asyncio
import os
import socket
import sys
from collections.abc import Collection
from typing import TYPE_CHECKING, Final

import click
from click.core import ParameterSource

from quorumlog._base.quoting import escaped
from quorumlog._base.runtime.system import require_posix
from quorumlog.cli.connect import (
    CliContext,
    Command,
    Seconds,
    pass_context,
    server_options,
    with_client,
)
from quorumlog.cli.output import print_error, print_json, print_table
from quorumlog.errors import LockBusy, LockLost, NotFound, OutcomeUnknown, Unavailable
from quorumlog.protocol.names import LOCKS_TABLE

if TYPE_CHECKING:
    from quorumlog.client.client import AsyncClient
    from quorumlog.coordination import AsyncElection, AsyncLeadership, Holder

_MIN_REQUEST_TIMEOUT_S: Final = 5.0
"""Also with ``--timeout 0``, a request has the time to find a leader and to create the table."""
_RETRY_S: Final = 1.0

_WITHOUT_COMMAND: Final = ("--revoke", "--follow")
_WITH_COMMAND: Final = ("--ttl", "--value", "--shared", "--permits", "--busy-exit-code", "--once")


def _holder_options(command: Command) -> Command:
    """Add the arguments and options that both commands have."""
    for option in (
        server_options,
        click.option(
            "--revoke",
            type=click.IntRange(1, (1 << 63) - 1),
            metavar="TOKEN",
            help="Remove the holder with this token, which notices that at its next renewal.",
        ),
        click.option(
            "--table",
            default=LOCKS_TABLE,
            show_default=True,
            metavar="NAME",
            help="Use this table.",
        ),
        click.option(
            "--value",
            metavar="TEXT",
            help="Show this text as the value of the holder. [default: HOST:PID]",
        ),
        click.option(
            "--timeout",
            "timeout_s",
            type=Seconds(0),
            help="Wait at most this long. 0: do not wait. [default: no limit]",
        ),
        click.option(
            "--ttl",
            "ttl_s",
            type=Seconds(0.1),
            default=10.0,
            show_default=True,
            help="Lease duration: the next process takes over this long after the last renewal.",
        ),
        click.argument("command", nargs=-1, metavar="[-- COMMAND...]"),
        click.argument("name"),
    ):
        command = option(command)
    return command


@click.command()
@_holder_options
@click.option("--shared", is_flag=True, help="Hold the lock together with other readers.")
@click.option(
    "--permits",
    type=click.IntRange(1, 10_000),
    metavar="N",
    help="Use the lock as a semaphore with up to N holders.",
)
@click.option(
    "--busy-exit-code",
    type=click.IntRange(0, 255),
    metavar="N",
    help="Exit with N and print no error if the lock is not free within --timeout.",
)
@pass_context
def lock(
    context: CliContext,
    name: str,
    command: tuple[str, ...],
    ttl_s: float,
    timeout_s: float | None,
    value: str | None,
    table: str,
    revoke: int | None,
    shared: bool,
    permits: int | None,
    busy_exit_code: int | None,
) -> int:
    """Run a command while holding a lock, or show its holders.

    COMMAND gets the fencing token in QUORUMLOG_FENCING_TOKEN, and its exit code is returned. If the
    lock is lost, its process group gets SIGTERM, then SIGKILL before the lock can expire, and the
    exit code is 1.
    """
    _prepare(context, command, timeout_s)
    if shared and permits is not None:
        raise click.UsageError("pass either --shared or --permits, not both")
    if revoke is not None:
        return _revoke(context, table, name, revoke)
    if not command:
        return _show_holders(context, table, name)
    from quorumlog.cli.coordination.supervisor import Supervisor

    supervisor = Supervisor(context, command)

    async def work(client: "AsyncClient") -> int:
        locks = client.table(table)
        shown = _or_default(value)
        if permits is None:
            wanted = locks.lock(name, ttl_s=ttl_s, shared=shared, value=shown)
        else:
            wanted = locks.semaphore(name, permits, ttl_s=ttl_s, value=shown)
        try:
            held = await wanted.acquire_within(timeout_s)
        except LockBusy:
            if busy_exit_code is None:
                raise
            return busy_exit_code
        return await supervisor.run(held)

    return with_client(context, lambda client: supervisor.supervise(lambda: work(client)))


@click.command()
@_holder_options
@click.option("--once", is_flag=True, help="Exit with 1 when the leadership is lost.")
@click.option("--follow", is_flag=True, help="Show each new leader and value, until Ctrl-C.")
@pass_context
def elect(
    context: CliContext,
    name: str,
    command: tuple[str, ...],
    ttl_s: float,
    timeout_s: float | None,
    value: str | None,
    table: str,
    revoke: int | None,
    once: bool,
    follow: bool,
) -> int:
    """Run a command as the elected leader, or show the leader.

    COMMAND runs as with `quorumlog lock`. It is stopped if the leadership is lost, and restarted
    when this process leads again. When COMMAND exits, this process resigns and returns its exit
    code.
    """
    _prepare(context, command, timeout_s)
    if revoke is not None and follow:
        raise click.UsageError("pass either --revoke or --follow, not both")
    if revoke is not None:
        return _revoke(context, table, name, revoke)
    if not command:
        return _show_leader(context, table, name, follow)
    from quorumlog.cli.coordination.supervisor import Supervisor

    supervisor = Supervisor(context, command)

    async def work(client: "AsyncClient") -> int:
        election = client.table(table).election(name, ttl_s=ttl_s)
        while True:
            leadership = await _campaign(context, election, _or_default(value), timeout_s)
            try:
                return await supervisor.run(leadership)
            except LockLost as error:
                if once or supervisor.is_ending:
                    raise
                message = f"the leadership of {name!r} is lost, and the command was stopped"
                details = error.details()
                print_error(f"{message}: campaigning again", error.reason, details, context.json)

    return with_client(context, lambda client: supervisor.supervise(lambda: work(client)))


def _prepare(context: CliContext, command: Collection[str], timeout_s: float | None) -> None:
    """Refuse options that would have no effect, and apply ``--timeout`` to requests."""
    context.creates_directory = bool(command)
    if command:
        require_posix("running a command under a lock")
    invoked = click.get_current_context()
    for parameter in invoked.command.params:
        option = parameter.opts[0]
        if invoked.get_parameter_source(parameter.name or "") is ParameterSource.COMMANDLINE:
            if command and option in _WITHOUT_COMMAND:
                raise click.UsageError(f"{option} cannot be used with a COMMAND")
            if not command and option in _WITH_COMMAND:
                raise click.UsageError(f"{option} needs a COMMAND after `--`")
    if timeout_s is not None:
        context.timeout_s = max(timeout_s, _MIN_REQUEST_TIMEOUT_S)


def _or_default(value: str | None) -> str:
    return f"{socket.gethostname()}:{os.getpid()}" if value is None else value


async def _campaign(
    context: CliContext, election: "AsyncElection", value: str, timeout_s: float | None
) -> "AsyncLeadership":
    """Without ``timeout_s``, also wait while the cluster is down, and say so once."""
    is_reported = False
    while True:
        try:
            return await election.campaign(value, timeout_s=timeout_s)
        except (Unavailable, OutcomeUnknown) as error:
            if timeout_s is not None:
                raise
            if not is_reported:
                print_error(f"{error} (trying again)", error.reason, error.details(), context.json)
            is_reported = True
            await asyncio.sleep(_RETRY_S)


def _show_holders(context: CliContext, table: str, name: str) -> int:
    holders = with_client(context, lambda client: client.table(table).lock(name).holders())
    if context.json:
        print_json([holder._asdict() for holder in holders])
    else:
        print_table(
            ["TOKEN", "VALUE"], [[holder.token, escaped(holder.value)] for holder in holders]
        )
    return 0


def _show_leader(context: CliContext, table: str, name: str, follow: bool) -> int:
    def show(leader: "Holder | None") -> None:
        if context.json:
            print_json(leader and leader._asdict())
        else:
            print("-" if leader is None else f"{leader.token} {escaped(leader.value)}")
        sys.stdout.flush()

    async def work(client: "AsyncClient") -> None:
        election = client.table(table).election(name)
        if follow:
            async for leader in election.observe():
                show(leader)
        elif (leader := await election.leader()) is not None:
            show(leader)
        else:
            raise NotFound(f"election {name!r} has no leader")

    with_client(context, work)
    return 0


def _revoke(context: CliContext, table: str, name: str, token: int) -> int:
    async def work(client: "AsyncClient") -> None:
        locks = client.table(table)
        # A mistyped token could be that of another lock.
        if all(holder.token != token for holder in await locks.lock(name).holders()):
            raise NotFound(
                f"{name!r} has no holder with token {token}: omit --revoke to see the tokens"
            )
        await locks.revoke(token)

    with_client(context, work)
    if context.json:
        print_json({"name": name, "revoked": token})
    else:
        print(f"token {token} of {escaped(name)} is revoked")
    return 0
