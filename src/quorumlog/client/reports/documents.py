"""The JSON forms of what a client returns, for ``--json`` and for the HTTP API."""

import base64
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict
from json.encoder import encode_basestring as quoted
from typing import TYPE_CHECKING, Any

from quorumlog.client.admin.member_views import difference, explanation, kind
from quorumlog.types import given_time_ms

if TYPE_CHECKING:
    from quorumlog.client.admin.models import ClusterInfo
    from quorumlog.client.groups.models import DeadLetter, GroupInfo, Reset
    from quorumlog.client.models import ConsumedRecord
    from quorumlog.coordination.models import Change, Entry

Document = dict[str, Any]

BytesMember = Callable[[str, bytes | None], Document]
"""Returns the members of a JSON object for the bytes with a name."""


def text_or_base64(name: str, data: bytes | None) -> Document:
    """Return ``data`` as a JSON member: as text if it is UTF-8, otherwise as ``NAME_base64``."""
    try:
        return {name: None if data is None else data.decode()}
    except UnicodeDecodeError:
        return as_base64(name, data)


def as_base64(name: str, data: bytes | None) -> Document:
    return {name: None} if data is None else {f"{name}_base64": base64.b64encode(data).decode()}


def error_document(reason: str, message: str, details: Mapping[str, Any]) -> Document:
    return {"error": reason, "message": message, "details": details}


def record_document(
    record: "ConsumedRecord",
    member: BytesMember = text_or_base64,
    value_member: BytesMember = text_or_base64,
) -> Document:
    document = {
        "topic": record.topic,
        "partition": record.partition,
        "offset": record.offset,
        "timestamp_ms": record.timestamp_ms,
        **member("key", record.key),
        **value_member("value", record.value),
        "headers": _headers_document(record.headers, member),
    }
    if (time_ms := given_time_ms(record)) is not None:
        document["event_time_ms"] = time_ms
    return document


def record_json(record: "ConsumedRecord", member: BytesMember = text_or_base64) -> bytes:
    """Return :func:`record_document` as JSON. Replays use this, because ``json.dumps`` takes
    several times as long as reading the record."""
    offset, value, key, headers, timestamp_ms, topic, partition = record
    key_json, value_json = _member_json("key", key, member), _member_json("value", value, member)
    headers_json = _members_json(_headers_document(headers, member)) if headers else ""
    time_ms = given_time_ms(record)
    time_json = "" if time_ms is None else f', "event_time_ms": {time_ms}'
    return (
        f'{{"topic": {quoted(topic)}, "partition": {partition}, "offset": {offset}, '
        f'"timestamp_ms": {timestamp_ms}, {key_json}, {value_json}, '
        f'"headers": {{{headers_json}}}{time_json}}}'
    ).encode()


def _headers_document(headers: Mapping[str, bytes], member: BytesMember) -> Document:
    document: Document = {}
    for name, content in headers.items():
        document.update(member(name, content))
    return document


def _member_json(name: str, data: bytes | None, member: BytesMember) -> str:
    if data is None:
        return f'"{name}": null'
    if member is text_or_base64 and data.isascii():
        return f'"{name}": {quoted(data.decode())}'
    return _members_json(member(name, data))


def _members_json(texts: Mapping[str, str]) -> str:
    """Encode an object of strings, without its braces."""
    return ", ".join([f"{quoted(name)}: {quoted(text)}" for name, text in texts.items()])


def last_offsets_document(offsets: Mapping[int, int | None]) -> Document:
    return {str(partition): offset for partition, offset in sorted(offsets.items())}


def entry_document(entry: "Entry", value_member: BytesMember = text_or_base64) -> Document:
    return {
        "key": entry.key,
        **value_member("value", entry.value),
        "revision": entry.revision,
        "created_revision": entry.created_revision,
        "lease": entry.lease,
        "expires_in_s": entry.expires_in_s,
        "fencing_token": entry.fencing_token,
    }


def change_document(change: "Change", value_member: BytesMember = text_or_base64) -> Document:
    return {
        "key": change.key,
        **value_member("value", change.value),
        "revision": change.revision,
        "timestamp_ms": change.timestamp_ms,
        "is_deleted": change.is_deleted,
        "is_expired": change.is_expired,
    }


def groups_document(kinds: Mapping[str, str]) -> list[Document]:
    return [{"name": name, "kind": each} for name, each in kinds.items()]


def group_document(info: "GroupInfo") -> Document:
    return asdict(info) | {"lag": info.lag}


def reset_document(group: str, topic: str, dry_run: bool, resets: "Sequence[Reset]") -> Document:
    partitions = [each._asdict() for each in resets]
    return {"group": group, "topic": topic, "dry_run": dry_run, "partitions": partitions}


def dead_letter_document(
    letter: "DeadLetter",
    member: BytesMember = text_or_base64,
    value_member: BytesMember = text_or_base64,
) -> Document:
    return record_document(letter.record, member, value_member) | {
        "attempts": letter.attempts,
        "reason": letter.reason,
        "dead_letter_offset": letter.offset,
    }


def members_document(info: "ClusterInfo") -> list[Document]:
    """Return the nodes, then the other gossip members, each with its ``kind`` and
    ``difference``."""
    nodes = [
        asdict(node) | {"kind": "node", "difference": difference(node, info)} for node in info.nodes
    ]
    others = [
        asdict(other) | {"kind": kind(other, info), "difference": explanation(other, info)}
        for other in info.others
    ]
    return nodes + others
