"""``quorumlog context``: stores the servers and credentials of clusters under names.

Such a named entry is a *context*, as in kubectl. One can be *current*, and then commands that name
no server use it. ``context_file.py`` stores them. The argument ``context`` of the functions here is
something else: the common options of the running command.
"""

import os
from dataclasses import asdict

import click

from quorumlog._base.runtime.system import absolute_path
from quorumlog.cli.connect import (
    CONTEXT_VARIABLE,
    SERVER_VARIABLE,
    TLS_OPTIONS,
    CliContext,
    checked_token_file,
    credential_variables,
    json_option,
    pass_context,
    tls_in,
    variable,
)
from quorumlog.cli.context_file import Access, changing_contexts, check_context_name, load_contexts
from quorumlog.cli.output import print_json, print_note, print_table
from quorumlog.errors import ConfigError, InvalidArgument


@click.group("context")
def context_group() -> None:
    """Save the servers and credentials of clusters by name."""


@context_group.command()
@click.argument("name")
@click.option(
    "--server",
    "servers",
    multiple=True,
    required=True,
    metavar="ADDRESS",
    help="Connect to any running node at HOST:PORT (repeatable), or use file:DIRECTORY.",
)
@click.option("--tls-ca", metavar="FILE", help=TLS_OPTIONS["ca"])
@click.option("--tls-cert", metavar="FILE", help=TLS_OPTIONS["cert"])
@click.option("--tls-key", metavar="FILE", help=TLS_OPTIONS["key"])
@click.option("--token-file", metavar="FILE", help="Authenticate with the token in FILE.")
@click.option("--replace", is_flag=True, help="Replace all settings of a context with this name.")
@json_option
@pass_context
def add(
    context: CliContext, /, name: str, servers: tuple[str, ...], replace: bool, **files: str | None
) -> None:
    """Add a context.

    It stores file paths, not their contents. Use it with --context NAME or `quorumlog context use
    NAME`.
    """
    paths = {key: absolute_path(key, path) for key, path in files.items() if path is not None}
    try:
        check_context_name(name)
        access = Access(_addresses(servers), **paths)
    except InvalidArgument as error:
        raise click.UsageError(str(error)) from error
    _check_files(access)
    with changing_contexts() as contexts:
        if name in contexts.by_name and not replace:
            raise ConfigError(f"the context {name} exists: choose another name, or pass --replace")
        contexts.by_name[name] = access
    _report(context, {"added": name}, f"context {name} is added")


def _addresses(servers: tuple[str, ...]) -> list[str]:
    """Return the servers in a form that means the same in every working directory."""
    from quorumlog.local.addresses import MemoryAddress
    from quorumlog.local.connect import one_address

    address = one_address(*servers)
    if isinstance(address, list):
        return address
    if isinstance(address, MemoryAddress):
        raise InvalidArgument("a context must have HOST:PORT or file:DIRECTORY, not memory:")
    return [str(address)]


def _check_files(access: Access) -> None:
    """Raise unless the files that ``access`` names can be used.

    A user may pass a secret instead of its path by mistake. This check keeps it from being
    stored.
    """
    tls_in(access)
    if access.token_file is not None:
        checked_token_file(access.token_file, "--token-file")
    for name in TLS_OPTIONS:
        if (path := getattr(access, f"tls_{name}")) and not os.path.isfile(path):
            raise click.BadParameter("the file does not exist", param_hint=f"--tls-{name}")


@context_group.command("list")
@json_option
@pass_context
def list_contexts(context: CliContext) -> None:
    """List the contexts, and mark the current one."""
    contexts = load_contexts()
    named = sorted(contexts.by_name.items())
    current = contexts.current
    if context.json:
        print_json(
            [{"name": name, "current": name == current} | asdict(access) for name, access in named]
        )
        return
    print_table(
        ["CONTEXT", "CURRENT", "SERVERS", "TLS CA", "TOKEN FILE"],
        [
            [
                name,
                "*" * (name == current),
                ",".join(access.servers),
                access.tls_ca,
                access.token_file,
            ]
            for name, access in named
        ],
    )
    if current is not None:
        _note_environment(context, current)


@context_group.command()
@click.argument("name", metavar="[CONTEXT]", required=False)
@click.option("--none", is_flag=True, help="Make no context current.")
@json_option
@pass_context
def use(context: CliContext, name: str | None, none: bool) -> None:
    """Make CONTEXT the default for commands that name no server."""
    if none == (name is not None):
        # Both were given, or neither.
        raise click.UsageError("give either a CONTEXT or --none")
    with changing_contexts() as contexts:
        if name is not None:
            contexts.get(name)  # raises if there is no such context
        contexts.current = name
    chosen = f"context {name}" if name else "no context"
    _report(context, {"current": name}, f"{chosen} is current")
    if name is not None:
        _note_environment(context, name)


@context_group.command()
@click.argument("name", metavar="CONTEXT")
@json_option
@pass_context
def remove(context: CliContext, name: str) -> None:
    """Remove CONTEXT, but not the files that it refers to."""
    with changing_contexts() as contexts:
        contexts.get(name)
        del contexts.by_name[name]
        text = f"context {name} is removed"
        if contexts.current == name:
            contexts.current = None
            text += ", and no context is current"
    _report(context, {"removed": name}, text)


def _report(context: CliContext, document: object, text: str) -> None:
    if context.json:
        print_json(document)
    else:
        print(text)


def _note_environment(context: CliContext, current: str) -> None:
    """Tell the user if a variable of the environment keeps commands from using the
    current context."""
    stronger = [name for name in (SERVER_VARIABLE, CONTEXT_VARIABLE) if variable(name)]
    if names := stronger + credential_variables():
        message = f"{names[0]} is set, so commands use {current} only with --context {current}"
        print_note(message, context.json)
