"""Seeded Kafka messages, each as a value of kio and as a value of our codecs."""

import pkgutil
from dataclasses import fields, is_dataclass
from datetime import UTC, datetime, timedelta
from importlib import import_module
from io import BytesIO
from types import UnionType
from typing import get_args, get_origin, get_type_hints
from uuid import UUID

from kio.index import load_request_schema, load_response_schema
from kio.schema.errors import ErrorCode
from kio.serial import entity_writer

from quorumlog.server.kafka.wire import messages
from quorumlog.server.kafka.wire.messages.fetch import FetchPartition, FetchRequest


def _request_class(name):
    module = import_module(f"{messages.__name__}.{name}")
    return getattr(module, name.title().replace("_", "") + "Request")


KINDS = {
    kind.KEY: kind
    for kind in (_request_class(each.name) for each in pkgutil.iter_modules(messages.__path__))
}
"""The request classes by their keys."""
VERSIONS = [
    (kind, version)
    for kind in KINDS.values()
    for version in range(kind.MIN_VERSION, kind.MAX_VERSION + 1)
]


def encoded(value):
    """Return the bytes of a value of kio."""
    buffer = BytesIO()
    entity_writer(type(value))(buffer, value)
    return buffer.getvalue()


def row_of(value):
    """Return the bytes of a structure of kio, without its count of tagged fields."""
    return encoded(value)[: -1 if value.__flexible__ else None]


def seeded_request(kind, version, rng):
    """Return a frame that kio has encoded, without its length, and the request in it."""
    schema = load_request_schema(kind.KEY, version)
    theirs, ours = _pair(schema, kind, rng)
    header = schema.__header_schema__(
        request_api_key=kind.KEY, request_api_version=version, correlation_id=7, client_id="app"
    )
    return encoded(header) + encoded(theirs), ours


def seeded_response(kind, version, rng):
    """Return the same response as a value of kio and as ours."""
    ours = getattr(import_module(kind.__module__), f"{kind.NAME}Response")
    return _pair(load_response_schema(kind.KEY, version), ours, rng)


def seeded_fetch_partition(version, rng):
    """Return the same partition of a Fetch as a value of kio and as ours."""
    schema = import_module(load_request_schema(FetchRequest.KEY, version).__module__).FetchPartition
    return _pair(schema, FetchPartition, rng)


def _pair(schema, kind, rng):
    theirs, ours = {}, {}
    hints, our_hints = get_type_hints(schema), get_type_hints(kind)
    for field in fields(schema):
        # kio drops the unit from the names of times and durations.
        name = field.name if field.name in our_hints else f"{field.name}_ms"
        if field.name == "generation_id" and name not in our_hints:
            name = "generation_id_or_member_epoch"  # Kafka has renamed it since kio's release
        theirs[field.name], ours[name] = _values(
            hints[field.name], our_hints[name], field.metadata.get("kafka_type"), rng
        )
    return schema(**theirs), kind(**ours)


def _values(hint, our_hint, kafka_type, rng):
    if isinstance(hint, UnionType) and rng.random() < 0.3:
        return None, {"uuid": bytes(16), "datetime_i64": -1}.get(kafka_type)
    hint, our_hint = _without_none(hint), _without_none(our_hint)
    if get_origin(hint) is tuple:
        pairs = [
            _values(get_args(hint)[0], get_args(our_hint)[0], kafka_type, rng)
            for _ in range(rng.choice([0, 1, 1, 2, 3]))
        ]
        return tuple(theirs for theirs, _ in pairs), [ours for _, ours in pairs]
    if is_dataclass(hint) and our_hint is bytes:
        theirs, _ = _pair(hint, FetchPartition, rng)
        return theirs, row_of(theirs)
    if is_dataclass(hint):
        return _pair(hint, our_hint, rng)
    theirs, ours = _scalars(kafka_type, rng)
    # The records of a response are a list of parts.
    return theirs, [ours[:1], ours[1:]] if get_origin(our_hint) is list else ours


def _without_none(hint):
    if not isinstance(hint, UnionType):
        return hint
    return get_args(hint)[0]


def _scalars(kafka_type, rng):
    # A length of 127 is the first that needs two bytes in a flexible version.
    size = rng.choice([0, 1, 2, 5, 5, 5, 126, 127])
    match kafka_type:
        case "uuid":
            value = rng.randbytes(16)
            return UUID(bytes=value), value
        case "timedelta_i32" | "timedelta_i64":
            value = rng.randrange(-1, 2**31)
            return timedelta(milliseconds=value), value
        case "datetime_i64":
            # kio accepts only whole seconds.
            seconds = rng.randrange(2**31)
            return datetime.fromtimestamp(seconds, UTC), 1000 * seconds
        case "error_code":
            value = ErrorCode(rng.randint(-1, 100))
        case "bool":
            value = rng.random() < 0.5
        case "float64":
            value = rng.random()
        case "string":
            value = "".join(rng.choices(rng.choice(["abc", "aé€😀"]), k=size))
        case "bytes" | "records":
            value = rng.randbytes(size)
        case _:
            bound = 2 ** (int(kafka_type.removeprefix("int")) - 1)
            value = rng.choice([-bound, -1, bound - 1, *(rng.randrange(bound) for _ in range(5))])
    return value, value
