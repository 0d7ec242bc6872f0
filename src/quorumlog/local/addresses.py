"""Parses the address that a program passes to ``connect``, or an operator to a command.

An address names one of three places::

    HOST:PORT,HOST:PORT   quorumlog://HOST:PORT      a cluster: the list of its servers
    file:data/?mode=ro    a pathlib.Path             a directory: DirectoryAddress
    memory:               memory:NAME                memory: MemoryAddress

Programmers who come from SQLite write its addresses, such as ``:memory:`` and
``file:data?mode=ro``. Each of these either means here what it means there, or is refused with the
spelling that works. None is taken for a directory with a strange name (docs/design/embedded.md).

``mode`` is as in SQLite: ``ro`` only reads, ``rw`` needs existing data, and ``rwc`` also creates
it. With ``exclusive``, the node runs in the client's process, and serves no other process.

The *options* ``mode`` and ``exclusive`` can be in the address or be arguments of ``connect``. Both
kinds are merged into one dict of texts, in which ``exclusive`` is "1" or "0". Errors quote no value
of an unknown option, because it may be a secret.
"""

import os
import re
from typing import Final, NamedTuple, cast, get_args

from quorumlog._base.runtime.system import PathArgument, real_path, refuse_address
from quorumlog.errors import InvalidArgument
from quorumlog.protocol.directory_address import SCHEME, DirectoryAddress, Mode, spelling_of
from quorumlog.protocol.shared_directory import IDENTITY_NAME

_FORMS: Final = "HOST:PORT, quorumlog://HOST:PORT,HOST:PORT, file:DIRECTORY or memory:"
_SQLITE_MEMORY: Final = ":memory:"
_SQLITE_SUFFIXES: Final = (".db", ".sqlite", ".sqlite3")
_MODES: Final = get_args(Mode)
_YES: Final = ("1", "true", "yes", "on")
_NO: Final = ("0", "false", "no", "off")
_OPTIONS: Final = {
    "mode": (*_MODES, "memory"),
    "exclusive": _YES + _NO,
    # It matters only in memory. All clients of a directory see the same data.
    "cache": ("shared", "private"),
}
"""The options after ``file:DIRECTORY?``, each with the values that it may have."""
_INSTEAD_OF_OPTION: Final = {
    "immutable": "write mode=ro, which needs no write permission",
    "nolock": "remove it. mode=ro takes no lock",
    "timeout": "pass request_timeout_s to connect",
    "vfs": "remove it, or write memory:NAME instead of vfs=memdb",
}
"""Advice for options of SQLite and of its drivers."""


class MemoryAddress(NamedTuple):
    """The address of data in memory. Clients of one process share the data by its ``name``. With an
    empty name, the data belongs to one client."""

    name: str = ""


Address = DirectoryAddress | MemoryAddress | list[str]
"""A list has the servers of a cluster."""


def parse_address(
    address: PathArgument | None, *, mode: Mode | None = None, exclusive: bool | None = None
) -> Address:
    """Parse the arguments of ``connect`` that have these names. Raises InvalidArgument."""
    arguments = _options_in_arguments(mode, exclusive)
    if address is None:
        address = _default_address()
    if isinstance(address, os.PathLike):
        refuse_address("a Path", address)
        return _directory(address, arguments)
    if not isinstance(address, str):
        advice = ": join several servers with commas" if isinstance(address, list | tuple) else ""
        raise InvalidArgument(
            f"an address must be a str or a Path, not {type(address).__name__}{advice}"
        )
    text = address.strip()
    if text == _SQLITE_MEMORY:
        return _memory("", arguments)
    scheme, colon, rest = text.partition(":")
    scheme = scheme.lower()
    # Earlier releases read file:7400 as the host "file".
    has_port = rest.partition(",")[0].strip().isdigit()
    if colon and not has_port:
        if scheme == "memory":
            return _memory(_name_in(rest), arguments)
        if scheme == "file":
            return _file(rest, arguments)
        if scheme.partition("+")[0] in ("sqlite", "sqlite3"):
            raise _refusal_of_sqlite_url(rest)
    is_url = scheme == "quorumlog" and rest.startswith("//")
    servers = _servers(rest[2:].removesuffix("/") if is_url else address, address)
    _refuse_options(arguments, "a cluster", harmless_modes=("rw", "rwc"))
    return servers


def _default_address() -> str:
    """Return ``QUORUMLOG_SERVER``, or the default server if that variable names none."""
    address = os.environ.get("QUORUMLOG_SERVER", "")
    if address.replace(",", "").strip():
        return address
    from quorumlog.client.client import DEFAULT_SERVER

    return DEFAULT_SERVER


def _options_in_arguments(mode: Mode | None, exclusive: bool | None) -> dict[str, str]:
    """Check the arguments of ``connect``, and return them in the form that options have."""
    options: dict[str, str] = {}
    if mode is not None:
        if mode not in _MODES:
            raise InvalidArgument(f"mode must be 'ro', 'rw' or 'rwc', not {mode!r}")
        options["mode"] = mode
    if exclusive is not None:
        if not isinstance(exclusive, bool):
            raise InvalidArgument(f"exclusive must be True or False, not {exclusive!r}")
        options["exclusive"] = "1" if exclusive else "0"
    return options


def _servers(listed: str, address: str) -> list[str]:
    """Return the servers in ``listed``, which has commas between them. Errors quote ``address``,
    the whole text that the program has passed."""
    from quorumlog.client.routing.nodes import server_address

    if "@" in listed or "?" in listed:
        raise InvalidArgument("an address must have no user or options: pass them as arguments")
    servers = [server for server in listed.split(",") if server.strip()]
    looks_like_path = "/" in listed or listed.endswith(_SQLITE_SUFFIXES)
    if looks_like_path and ":" not in listed:
        raise InvalidArgument(
            f"an address must be {_FORMS}, not {address!r}: for a directory, write file:{listed}"
        )
    if not servers or "/" in listed or listed.strip(": ").lower() == "memory":
        raise InvalidArgument(f"a server must be {_FORMS}, not {address!r}")
    if listed == address and len(servers) == 1 and ":" not in listed:
        raise InvalidArgument(
            f"a server must be HOST:PORT, for example 127.0.0.1:7400, not {address!r}: for a "
            f"directory, write file:{address}, and for a node, write {address}:7400"
        )
    return [server_address(server) for server in servers]


def _name_in(rest: str) -> str:
    """Return the name in ``memory:NAME`` or ``memory://NAME``."""
    if any(character in rest for character in "?#,"):
        raise InvalidArgument("memory: must stand alone, without options: write memory:NAME")
    return rest.removeprefix("//")


def _memory(name: str, options: dict[str, str]) -> MemoryAddress:
    # `exclusive` changes nothing, because the node of memory: is always in its client's process.
    others = {key: value for key, value in options.items() if key != "exclusive"}
    _refuse_options(others, "memory:", harmless_modes=("rwc", "memory"))
    return MemoryAddress(name)


def _refuse_options(options: dict[str, str], place: str, harmless_modes: tuple[str, ...]) -> None:
    """Raise InvalidArgument for options that only a directory has. ``place`` names what the address
    leads to instead.

    The options are not ignored, because a program relies on them: with ``mode=ro``, it expects that
    nothing is written.
    """
    mode = options.get("mode", "rwc")
    if mode not in harmless_modes:
        raise InvalidArgument(f"mode={mode} needs file:DIRECTORY: remove it for {place}")
    if options.get("exclusive") == "1":
        raise InvalidArgument(f"exclusive needs file:DIRECTORY: remove it for {place}")


def _file(rest: str, arguments: dict[str, str]) -> DirectoryAddress | MemoryAddress:
    """Parse the text after ``file:``."""
    location, question_mark, query = rest.partition("?")
    is_special = question_mark or "#" in rest or location == _SQLITE_MEMORY
    # Release 0.3 took all of the text for the path, and may have stored data there.
    if is_special and _has_data(_path_in(rest)):
        return _directory(_path_in(rest), arguments)
    if "#" in rest:
        raise InvalidArgument(
            "an address must have no #fragment: remove it. If the name of the directory has a #, "
            "pass a pathlib.Path, or write file:///ABSOLUTE/PATH with %23 for the #"
        )
    options = _merged(_options_in_query(query), arguments)
    path = _path_in(location)
    if path == _SQLITE_MEMORY or options.get("mode") == "memory":
        # As in SQLite, clients share data in memory by its name only with cache=shared.
        is_shared = options.get("cache") == "shared"
        return _memory(path if is_shared else "", options)
    if not path:
        raise InvalidArgument(
            "the text after file: must be the path of a directory: write file:data/, or memory: "
            "for data that ends with its client"
        )
    if not location.startswith("//"):
        _refuse_escapes(path)
    return _directory(path, options)


def _has_data(path: str) -> bool:
    """Return whether a node has stored data in the directory ``path``."""
    return os.path.exists(f"{os.path.expanduser(path)}/{IDENTITY_NAME}")


def _path_in(location: str) -> str:
    """Return the path in ``location``, the text between ``file:`` and the options.

    Only the form of ``Path.as_uri``, which begins with ``//``, has escapes such as ``%20``. Any
    other path is taken as it is, because programs write ``f"file:{path}"``.
    """
    if not location.startswith("//"):
        return location
    host, slash, path = location[2:].partition("/")
    if host not in ("", "localhost"):
        shown = location[2:].partition("?")[0].rpartition("@")[2]
        raise InvalidArgument(
            f"file://{shown} names a host: write file:{shown} for a relative path, and "
            f"file:/{shown} for an absolute one"
        )
    return _unescaped(slash + path)


def _unescaped(text: str) -> str:
    if "%" not in text:
        return text
    from urllib.parse import unquote

    return unquote(text, errors="surrogateescape")


def _refuse_escapes(path: str) -> None:
    """Raise InvalidArgument if only the unescaped form of ``path`` has data.

    SQLite reads ``my%20data`` as ``my data``. A program that relies on that would get a new, empty
    directory beside its data.
    """
    meant = _unescaped(path)
    if meant != path and _has_data(meant) and not _has_data(path):
        raise InvalidArgument(
            f"only file:/// has escapes, so {SCHEME}{path} does not name the directory {meant!r}: "
            f"write {spelling_of(real_path('the directory', meant))}, or pass a pathlib.Path"
        )


def _options_in_query(query: str) -> dict[str, str]:
    """Parse the text after the ``?`` of an address, such as ``mode=ro&exclusive=1``."""
    options: dict[str, str] = {}
    for pair in filter(None, query.split("&")):
        name, _, value = pair.partition("=")
        if name not in _OPTIONS:
            raise _refusal_of_option(name)
        if value.lower() not in _OPTIONS[name]:
            allowed = ", ".join(_OPTIONS[name])
            raise InvalidArgument(f"the option {name} must be one of {allowed}, not {value!r}")
        value = value.lower()
        if name == "exclusive":
            value = "1" if value in _YES else "0"
        options = _merged(options, {name: value})
    return options


def _merged(first: dict[str, str], second: dict[str, str]) -> dict[str, str]:
    """Return the options of both. Raises InvalidArgument if they contradict each other."""
    for name, value in second.items():
        if first.get(name, value) != value:
            raise InvalidArgument(
                f"{name} is given twice, as {first[name]} and as {value}: remove one of them"
            )
    return first | second


def _refusal_of_option(name: str) -> InvalidArgument:
    advice = _INSTEAD_OF_OPTION.get(
        name,
        "the options are mode=ro, mode=rw, mode=rwc and exclusive=1. If the name of the directory "
        "has a ?, pass a pathlib.Path, or write file:///ABSOLUTE/PATH with %3F for the ?",
    )
    return InvalidArgument(f"file: has no option {name[:40]!r}: {advice}")


def _refusal_of_sqlite_url(rest: str) -> InvalidArgument:
    """Return the error for an address such as ``sqlite:///app.db``, with the address to use
    instead.

    In these URLs of SQLAlchemy and of dj-database-url, the path follows the third slash.
    """
    path = re.sub(r"^(//[^/]*/?)?(file:)?", "", rest.partition("?")[0])
    is_in_memory = path in ("", _SQLITE_MEMORY) or _SQLITE_MEMORY in rest or "mode=memory" in rest
    instead = "memory:" if is_in_memory else f"{SCHEME}{os.path.splitext(path)[0]}/"
    return InvalidArgument(f"quorumlog does not open SQLite databases: write {instead}")


def _directory(path: PathArgument, options: dict[str, str]) -> DirectoryAddress:
    return DirectoryAddress(
        real_path("the directory after file:", path),
        cast(Mode, options.get("mode", "rwc")),
        exclusive=options.get("exclusive") == "1",
    )
