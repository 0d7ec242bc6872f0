"""The table of all routes.

Each module declares its routes with ``@route``, and ``ROUTES`` collects them in the order of their
definition. The docstring of a handler is published as the description of its route.
"""

from functools import cache
from typing import Final

from quorumlog._shared.net.http_server.messages import Response
from quorumlog.server.http.openapi import describe
from quorumlog.server.http.responses import encode, json_response
from quorumlog.server.http.route import Call, Route, route
from quorumlog.server.http.routes import (
    appends,
    cluster,
    groups,
    keys,
    quotas,
    reads,
    tables,
    topics,
)


@route("GET", "/v1/openapi.json", needs=(), returns={"type": "object"})
async def describe_api(call: Call) -> Response:
    """Return this description."""
    return _description()


@cache
def _description() -> Response:
    return json_response(encode(describe(ROUTES)))


ROUTES: Final[tuple[Route, ...]] = (
    *(
        declared
        for module in (appends, reads, keys, topics, tables, groups, cluster, quotas)
        for declared in vars(module).values()
        if isinstance(declared, Route)
    ),
    describe_api,
)
