"""Describes a table of routes in OpenAPI 3.1.

``GET /v1/openapi.json`` and the reference page of the manual come from :func:`describe`. Nothing is
written twice: a route declares its parameters and the schema of its response, and the name and the
docstring of its handler become the id and the description of the operation.
"""

import inspect
from collections.abc import Sequence
from typing import Any, Final

import quorumlog
from quorumlog._shared.net.http_server.preconditions import ETAG, IF_MATCH, IF_NONE_MATCH
from quorumlog.client.reports.documents import Document
from quorumlog.server.http import schemas
from quorumlog.server.http.events import EVENT_STREAM
from quorumlog.server.http.parameters import RAW, Parameter
from quorumlog.server.http.responses import BINARY, JSON
from quorumlog.server.http.route import KEY, Route
from quorumlog.server.http.schemas import Schema

_ABOUT: Final = (
    "The JSON API of a node. Any node accepts any request. Integers beyond 2^53 - 1 are strings. "
    "Later releases may add members to responses."
)
_KEY_IN_QUERY: Final = "Instead of the key in the path, which then ends with the slash."
_PRECONDITIONS: Final = {
    IF_MATCH: "Only if the key has one of these ETags. `*`: if it exists.",
    IF_NONE_MATCH: "Only if the key has none of these ETags. `*`: if it does not exist.",
}
_ETAG: Final = {
    ETAG: {"description": "The id of the table and the revision.", "schema": schemas.STRING}
}


def describe(routes: Sequence[Route]) -> Document:
    """Return the whole OpenAPI document."""
    paths: dict[str, Document] = {}
    for route in routes:
        paths.setdefault(route.path, {})[route.method.lower()] = _operation(route)
    error = {
        "description": "`error` is the reason. With OUTCOME_UNKNOWN, a change may have been made.",
        "content": {JSON: {"schema": schemas.ERROR}},
    }
    components: dict[str, Schema] = {}
    return {
        "openapi": "3.1.0",
        "info": {"title": "quorumlog", "version": quorumlog.__version__, "description": _ABOUT},
        "security": [{}, {"token": []}, {"certificate": []}],
        "paths": _with_references(paths, components),
        "components": {
            "responses": {"Error": _with_references(error, components)},
            "schemas": dict(sorted(components.items())),
            "securitySchemes": {
                "token": {"type": "http", "scheme": "bearer"},
                "certificate": {"type": "mutualTLS"},
            },
        },
    }


def _operation(route: Route) -> Document:
    """Return the description of one route, which OpenAPI calls an operation."""
    summary, _, details = inspect.cleandoc(route.handler.__doc__ or "").partition("\n\n")
    parameters = [
        _parameter(parameter, "path" if f"{{{parameter.name}}}" in route.path else "query")
        for parameter in route.parameters
    ]
    if route.path.endswith(KEY):
        key = {"name": "key", "in": "query", "description": _KEY_IN_QUERY, "schema": schemas.STRING}
        parameters.append(key)
    responses = {"200": _success(route)}
    if route.has_etag:
        parameters += (
            {"name": name, "in": "header", "description": text, "schema": schemas.STRING}
            for name, text in _PRECONDITIONS.items()
        )
        if route.method != "DELETE":
            responses["200"]["headers"] = _ETAG
        if route.method == "GET":
            responses["304"] = {"description": f"{IF_NONE_MATCH} is false.", "headers": _ETAG}
        responses["412"] = {
            "description": "A precondition is false. Nothing was changed.",
            "content": {JSON: {"schema": schemas.ERROR}},
        }
    operation = {
        "operationId": route.handler.__name__,
        "tags": [route.handler.__module__.rpartition(".")[2]],
        "summary": summary,
        **({"description": details} if details else {}),
        "parameters": parameters + [_parameter(header, "header") for header in route.headers],
        "responses": responses | {"default": {"$ref": "#/components/responses/Error"}},
    }
    body = {JSON: body_schema(route.members)} if route.members else route.body
    if body:
        operation["requestBody"] = {
            "required": not route.members or any(member.is_required for member in route.members),
            "content": {kind: {"schema": schema} for kind, schema in body.items()},
        }
    return operation


def _parameter(parameter: Parameter[Any], place: str) -> Document:
    return {
        "name": parameter.name,
        "in": place,
        "description": parameter.description,
        "required": parameter.is_required,
        "schema": parameter.schema,
    }


def body_schema(members: Sequence[Parameter[Any]]) -> Schema:
    """Return the schema of a JSON body. A member such as ``config.fsync`` goes into an inner
    object."""
    schema = schemas.object_of()
    for member in members:
        outer, _, name = member.name.rpartition(".")
        owner = schema["properties"].setdefault(outer, schemas.object_of()) if outer else schema
        owner["properties"][name] = member.schema | {"description": member.description}
        if member.is_required:
            owner["required"].append(name)
    return schema


def _success(route: Route) -> Document:
    if route.streams:
        # OpenAPI 3.2 calls this `itemSchema`.
        stream = {"schema": schemas.STRING, "x-data-schema": route.returns}
        return {
            "description": "Server-sent events with JSON as their data. If the stream fails, its "
            "last event has the type `error`.",
            "content": {EVENT_STREAM: stream},
        }
    content = {JSON: {"schema": route.returns}}
    if RAW in route.parameters:
        content[BINARY] = {"schema": schemas.BINARY}
    return {"description": "Success.", "content": content}


def _with_references(value: Any, components: dict[str, Schema]) -> Any:
    """Return ``value`` with a reference in place of each schema that has a title, and add those
    schemas to ``components``. Generators of clients then make one named type of each."""
    if isinstance(value, list):
        return [_with_references(item, components) for item in value]
    if not isinstance(value, dict):
        return value
    converted = {name: _with_references(member, components) for name, member in value.items()}
    title = value.get("title")
    if not isinstance(title, str):
        return converted
    components[title] = converted
    return {"$ref": f"#/components/schemas/{title}"}
