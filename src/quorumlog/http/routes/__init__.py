"""The table of all routes.

Each module declares its routes with ``@route``, and ``ROUTES`` collects them in the order of their
definition. The docstring of a handler is published as the description of its route.
"""

from functools import cache
from typing import Final

from quorumlog.http.openapi import describe
from quorumlog.http.responses import encode, json_response
from quorumlog.http.route import Call, Route, route
from quorumlog.http.routes import appends, cluster, groups, keys, quotas, reads, tables, topics
from quorumlog.net.http_server.messages import Response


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
