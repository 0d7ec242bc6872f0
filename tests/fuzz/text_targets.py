"""Fuzz targets for text: addresses, seeds and start positions on the command line, and the errors
of buckets. Also the runs of a directory."""

from datetime import datetime
from typing import Final

import click

from fuzz.target import Target, expect
from quorumlog._shared.net.buckets.failures import Failure
from quorumlog.cli.positions import parse_start
from quorumlog.client.routing.nodes import server_address
from quorumlog.discovery.seeds import SeedKind, parse_seed
from quorumlog.errors import ConfigError, InvalidArgument
from quorumlog.local.addresses import parse_address
from quorumlog.protocol.directory_address import DirectoryAddress
from quorumlog.protocol.runs import SLOT_BYTES, Run, decode_runs, includes, next_run

_CONTEXT: Final = click.Context(click.Command("consume"))
_PARAMETER: Final = click.Option(["--from"])


def _text(data: bytes) -> str:
    """Decode ``data`` as Python decodes the arguments of a process."""
    return data.decode("utf-8", "surrogateescape")


def _check_seed(data: bytes) -> None:
    seed = parse_seed(_text(data))
    expect(bool(seed.host), "a seed has a host")
    expect(
        (seed.port == 0) == (seed.kind is SeedKind.SERVICE),
        "every seed except a service has a port",
    )
    expect(0 <= seed.port <= 65_535, "a port is at most 65535")


def _check_address(data: bytes) -> None:
    address = parse_address(_text(data))
    if isinstance(address, DirectoryAddress):
        expect(address.path.startswith("/"), "a directory has an absolute path")
        expect(parse_address(str(address)) == address, "a directory keeps its address")


def _check_runs(data: bytes) -> None:
    runs = decode_runs(data)
    expect(all(includes(runs, run) for run in runs), "a directory has its own runs")
    following = next_run(runs)
    expect(not includes(runs, following), "a copy lacks the next run")
    expect(len(following.encode()) == SLOT_BYTES, "any file can get another run")


def _check_server(data: bytes) -> None:
    address = server_address(_text(data))
    expect(server_address(address) == address, "an address is parsed to the same address")
    expect(1 <= int(address.rpartition(":")[2]) <= 65_535, "a port is 1 to 65535")


def _check_start(data: bytes) -> None:
    try:
        start = parse_start(_CONTEXT, _PARAMETER, _text(data))
    except click.BadParameter as error:
        raise InvalidArgument(error.message) from error
    if isinstance(start, datetime):
        expect(start.tzinfo is not None, "a time has a time zone")
    else:
        expect(
            start in ("earliest", "latest") or isinstance(start, int),
            "a start is a time, an offset, or a name",
        )


def _check_bucket_failure(data: bytes) -> None:
    failure = Failure.of(Exception(_text(data)))
    expect(0 < len(failure.cause) <= 400, "a failure has a short cause")
    expect(b"404" in data or not failure.is_missing_object, "only a 404 is a missing object")
    expect(failure.cause in str(failure.as_error("read", "s3://b/a")), "an error has the cause")


TEXT_TARGETS: Final = (
    Target(
        "bucket-failure",
        _check_bucket_failure,
        (),
        lambda: [
            b"status code: 404 Not Found: <Code>NoSuchKey</Code><Message>No such key.</Message>",
            b"status code: 403 Forbidden: <Code>InvalidObjectState</Code> Debug source: x",
            b"GET http://host/b/a?sig=1 failed: The specified blob does not exist. (code: 404)",
        ],
    ),
    Target(
        "seed",
        _check_seed,
        (ConfigError,),
        lambda: [b"node-2:7946", b"[::1]:7946", b"dns+a://q.local:7946", b"dns+srv://_q._udp.a.b"],
    ),
    Target(
        "address-of-connect",
        _check_address,
        (InvalidArgument,),
        lambda: [
            b"file:data/?mode=ro&exclusive=1",
            b"file:///srv/my%20data%3F",
            b"file:app?mode=memory&cache=shared",
            b"memory:app",
            b"quorumlog://a:1,b:2",
        ],
    ),
    Target("runs", _check_runs, (), lambda: [bytes(SLOT_BYTES) + Run(1, 2, 3).encode()]),
    Target("server", _check_server, (InvalidArgument,), lambda: [b"127.0.0.1:7400", b"[::1]:1"]),
    Target(
        "start-on-command-line",
        _check_start,
        (InvalidArgument,),
        lambda: [b"earliest", b"latest", b"17", b"2026-01-31T12:00Z", b"2026-01-31"],
    ),
)
