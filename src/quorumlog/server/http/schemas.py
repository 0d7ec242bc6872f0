"""JSON Schemas of the responses. Those of the client's dataclasses follow from their fields.

Routes declare with them what they return, and ``openapi.py`` publishes that. Nothing is validated
with them when a node runs.
"""

from collections.abc import Mapping
from dataclasses import dataclass, is_dataclass
from types import NoneType, UnionType
from typing import Any, Final, Literal, get_args, get_origin, get_type_hints

from quorumlog.protocol.topic_config import TopicConfig

Schema = dict[str, Any]

MAX_EXACT: Final = (1 << 53) - 1
"""JavaScript rounds larger integers, so they are sent as strings (RFC 7493)."""

STRING: Final[Schema] = {"type": "string"}
INTEGER: Final[Schema] = {"type": "integer"}
BOOLEAN: Final[Schema] = {"type": "boolean"}
WIDE_INTEGER: Final[Schema] = {"type": ["integer", "string"], "pattern": "^-?[0-9]+$"}
BINARY: Final[Schema] = {"type": "string", "contentMediaType": "application/octet-stream"}
_BASE64: Final[Schema] = {"type": "string", "contentEncoding": "base64"}
_SCALARS: Final = {str: STRING, int: INTEGER, bool: BOOLEAN, float: {"type": "number"}}


@dataclass(frozen=True, slots=True)
class Optional:
    """A member that can be missing."""

    schema: Schema


def object_of(title: str = "", /, **members: Schema | Optional) -> Schema:
    """With a ``title``, the schema becomes a component of the description."""
    return extended({"properties": {}, "required": []}, title, **members)


def extended(base: Schema, title: str, /, **members: Schema | Optional) -> Schema:
    """Return the schema of an object with the members of ``base``, and further ones."""
    schemas = {
        name: member.schema if isinstance(member, Optional) else member
        for name, member in members.items()
    }
    always = [name for name, member in members.items() if not isinstance(member, Optional)]
    return ({"title": title} if title else {}) | {
        "type": "object",
        "properties": base["properties"] | schemas,
        "required": list(dict.fromkeys([*base["required"], *always])),
    }


def array_of(items: Schema) -> Schema:
    return {"type": "array", "items": items}


def map_of(values: Schema) -> Schema:
    return {"type": "object", "additionalProperties": values}


def nullable(schema: Schema) -> Schema:
    return {"anyOf": [schema, {"type": "null"}]}


def enum(*words: str) -> Schema:
    return STRING | {"enum": list(words)}


def schema_of(kind: Any, outer: Any = None) -> Schema:
    """Return the schema of the JSON form of a type. A named tuple is an object.

    ``outer`` is the class that has a field of this type, and may contain itself."""
    if outer is not None and kind is outer:
        return {"$ref": f"#/components/schemas/{kind.__name__}"}
    origin = get_origin(kind)
    arguments = get_args(kind)
    if origin is UnionType:
        (inner,) = (argument for argument in arguments if argument is not NoneType)
        return nullable(schema_of(inner))
    if origin is Literal:
        return enum(*arguments)
    if origin in (tuple, list):
        return array_of(schema_of(arguments[0], outer))
    if origin in (dict, Mapping):
        return map_of(schema_of(arguments[1]))
    if not (is_dataclass(kind) or hasattr(kind, "_fields")):
        return _SCALARS[kind]
    # The limits of a topic can be as large as users like.
    members = {
        name: WIDE_INTEGER
        if hint is int and name in TopicConfig.__dataclass_fields__
        else schema_of(hint, kind)
        for name, hint in get_type_hints(kind).items()
    }
    return object_of(kind.__name__, **members)


def bytes_member(name: str) -> dict[str, Optional]:
    """Return the members for bytes: as text, and as base64. A document has one of the two."""
    return {name: Optional(nullable(STRING)), f"{name}_base64": Optional(_BASE64)}


VALUE: Final = bytes_member("value") | {
    "value_bytes": Optional(INTEGER | {"description": "The size of a value that was cut."})
}
HEADERS: Final = map_of(STRING) | {"description": "Each as `NAME`, or as `NAME_base64`."}
EVENT_TIME: Final = Optional(
    INTEGER | {"description": "The time of the event in ms since 1970, if the producer gave one."}
)
RECORD: Final = object_of(
    "Record",
    topic=STRING,
    partition=INTEGER,
    offset=INTEGER,
    timestamp_ms=INTEGER,
    event_time_ms=EVENT_TIME,
    **bytes_member("key"),
    **VALUE,
    headers=HEADERS,
)
DELETED: Final = object_of("Deleted", deleted=STRING)
ERROR: Final = object_of(
    "Error", error=STRING, message=STRING, details=map_of(STRING), retryable=BOOLEAN
)
