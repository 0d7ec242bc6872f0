"""``quorumlog stream``: lists the streams of an event store, and prints their events.

Both commands print a line for each item as they read, because a store can have millions. They know
neither the classes of the events nor the keys of subjects, and any producer may have written to the
topic. So they print what is stored, and fail for no record.
"""

import base64
import json
import os
import re
import sys
from collections.abc import Callable, Coroutine
from contextlib import suppress
from datetime import datetime
from typing import TYPE_CHECKING, Any, Final
from uuid import UUID

import click

from quorumlog._base.quoting import escaped
from quorumlog.cli.connect import CliContext, pass_context, record_options, run_async, with_client
from quorumlog.cli.output import escaped_json, local_time, print_json
from quorumlog.cli.positions import parse_event_time
from quorumlog.client.reports.documents import Document, as_base64, text_or_base64
from quorumlog.errors import QuorumlogError

if TYPE_CHECKING:
    from quorumlog.cli.stream_sources import Source
    from quorumlog.eventstore.models import Event

_NUMBER: Final = re.compile(r"\d{1,18}", re.ASCII)

_keys_option = click.option(
    "--keys", metavar="FILE", help="Read an encrypted directory with this key file."
)


def _parse_start(
    context: click.Context, parameter: click.Parameter, value: str | None
) -> int | datetime | None:
    if value is not None and _NUMBER.fullmatch(value):
        return int(value)
    try:
        time = parse_event_time(context, parameter, value)
    except click.BadParameter:
        raise click.BadParameter(
            f"{value!r} is not a version or position, a time like 2026-01-31T12:00Z, or an age "
            "like -1h"
        ) from None
    return None if time is None else time.astimezone()


@click.group()
def stream() -> None:
    """List the streams of an event store, and print their events."""


@stream.command("list")
@click.argument("topic", metavar="TOPIC|DIR/")
@click.argument("prefix", default="")
@click.option("--count", type=click.IntRange(1), metavar="N", help="List at most N streams.")
@_keys_option
@record_options
@pass_context
def list_streams(
    context: CliContext, topic: str, prefix: str, count: int | None, keys: str | None
) -> None:
    """List the streams whose names begin with PREFIX.

    A name with a slash is a directory of `open_event_store`. --json prints one object per line.
    """

    async def work(source: "Source") -> None:
        printed = 0
        async for key in source.streams(os.fsencode(prefix)):
            if not key:  # that of the events without a stream
                continue
            if context.json:
                print_json(text_or_base64("stream", key))
            else:
                print(escaped(key))
            printed += 1
            if printed == count:
                break

    _with_source(context, topic, keys, work)


@stream.command("read")
@click.argument("topic", metavar="TOPIC|DIR/")
@click.argument("name", metavar="[STREAM]", required=False)
@click.option(
    "--from",
    "start",
    callback=_parse_start,
    metavar="N|TIME|-AGE",
    help="Begin at version N of STREAM, at position N of all streams, or at this append time.",
)
@click.option("--reverse", is_flag=True, help="Print the newest event first.")
@click.option("--prefix", default="", metavar="PREFIX", help="Read only streams with this prefix.")
@click.option(
    "--type", "types", multiple=True, metavar="TYPE", help="Print only this type. Repeatable."
)
@click.option(
    "--tag",
    "tags",
    multiple=True,
    metavar="TAG",
    help="Print only events with this tag. If it is repeated, they must have all.",
)
@click.option("--correlation-id", metavar="ID", help="Print only events with this correlation id.")
@click.option("--count", type=click.IntRange(1), metavar="N", help="Print at most N events.")
@click.option("--follow", is_flag=True, help="Wait for new events instead of exiting.")
@_keys_option
@record_options
@pass_context
def read(
    context: CliContext,
    topic: str,
    name: str | None,
    start: int | datetime | None,
    reverse: bool,
    prefix: str,
    types: tuple[str, ...],
    tags: tuple[str, ...],
    correlation_id: str | None,
    count: int | None,
    follow: bool,
    keys: str | None,
) -> None:
    """Print the events of STREAM, or of all streams.

    A line has the position, append time, stream, version, type, data and any tags, separated by
    tabs. Without a stream, the stream and version are empty. --json prints one object per line,
    also with ids and metadata. Binary data is printed as Base64, and encrypted data is omitted.
    Without --follow, the command exits with 1 if STREAM does not exist. A name with a slash is a
    directory of `open_event_store`, which may be in use. Without STREAM, deleted events are printed
    until they are scavenged.
    """
    if name is not None and prefix:
        raise click.UsageError("pass either STREAM or --prefix, not both")
    if follow and reverse:
        raise click.UsageError("pass either --follow or --reverse, not both")

    async def work(source: "Source") -> None:
        from quorumlog.cli.stream_sources import Selection, followed, stored

        chosen = Selection(name, prefix, types, tags, correlation_id)
        if follow:
            events = followed(source, chosen, start)
        else:
            events = stored(source, chosen, start, reverse)
        printed = 0
        async for event in events:
            if context.json:
                print_json(_document(event))
            else:
                print(_line(event))
            if follow:
                sys.stdout.flush()
            printed += 1
            if printed == count:
                break

    _with_source(context, topic, keys, work)


def _with_source(
    context: CliContext,
    store: str,
    keys: str | None,
    work: "Callable[[Source], Coroutine[Any, Any, None]]",
) -> None:
    from quorumlog.cli.stream_sources import DirectorySource, TopicSource

    if not os.path.dirname(store):  # the name of a topic has no slash
        if keys is not None:
            raise click.UsageError("--keys needs a directory, such as events/, not a topic")
        with_client(context, lambda client: work(TopicSource(client, store)))
        return
    if context.servers or context.context_name:
        raise click.UsageError("pass either a directory, or a topic with --server or --context")
    from quorumlog.embedded.following import follow

    with follow(store, keys=keys) as follower:
        run_async(work(DirectorySource(follower, store)))


def _line(event: "Event") -> str:
    from quorumlog.eventstore.models import SUBJECT, TYPE

    record = event.record
    if SUBJECT in record.headers:
        data = "(encrypted)"
    else:
        data = _data_json(event) or f"base64:{base64.b64encode(record.value or b'').decode()}"
    cells: list[str | bytes] = [
        str(record.offset),
        local_time(record.timestamp_ms),
        record.key or b"",
        str(record.version) if record.key else "",
        record.headers.get(TYPE, b""),
        data,
    ]
    if event.tags:
        cells.append(escaped_json(json.dumps(sorted(event.tags), ensure_ascii=False)))
    return "\t".join(map(escaped, cells))


def _document(event: "Event") -> Document:
    from quorumlog.eventstore import models
    from quorumlog.log.key_index.versions import RECORD_ID

    record = event.record
    headers = {name: data.decode(errors="replace") for name, data in record.headers.items()}
    event_id = record.headers[RECORD_ID]
    schema = headers.get(models.SCHEMA, "1")
    is_encrypted = models.SUBJECT in headers
    data: dict[str, Any] = {"data": None}
    if not is_encrypted:
        data = {"data": event.data} if _data_json(event) else as_base64("data", record.value)
    return {
        "position": record.offset,
        **text_or_base64("stream", record.key),
        "version": record.version,
        "type": headers.get(models.TYPE, ""),
        "tags": sorted(event.tags),
        **data,
        "id": str(UUID(bytes=event_id)) if len(event_id) == 16 else event_id.hex(),
        "timestamp_ms": record.timestamp_ms,
        "event_time_ms": record.event_time_ms,
        "metadata": {
            name.removeprefix(models.METADATA_PREFIX): text
            for name, text in headers.items()
            if name.startswith(models.METADATA_PREFIX)
        },
        "correlation_id": headers.get(models.CORRELATION_ID),
        "causation_id": headers.get(models.CAUSATION_ID),
        "codec": headers.get(models.CODEC),
        "type_version": int(schema) if schema.isdecimal() and len(schema) < 19 else None,
        "subject": headers.get(models.SUBJECT),
        "is_encrypted": is_encrypted,
    }


def _data_json(event: "Event") -> str | None:
    """Return the data as JSON. None: it cannot be decoded here, or JSON cannot hold it."""
    with suppress(QuorumlogError, KeyError, TypeError, ValueError, RecursionError):
        return json.dumps(event.data, ensure_ascii=False, allow_nan=False)
    return None
