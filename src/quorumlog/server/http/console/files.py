"""Responds to the requests for the files of the console."""

from functools import cache
from http import HTTPStatus
from pathlib import Path
from typing import Final

from quorumlog._shared.net.http_server.messages import Request, Response, text_response

PATH: Final = "/console/"

_CONTENT_TYPES: Final = {
    ".css": "text/css; charset=utf-8",
    ".html": "text/html; charset=utf-8",
    ".js": "text/javascript; charset=utf-8",
    ".svg": "image/svg+xml",
}

_POLICY: Final = (
    "default-src 'none'",
    "script-src 'self'",
    "style-src 'self'",
    "img-src 'self'",
    "connect-src 'self'",
    "base-uri 'none'",
    "form-action 'none'",
    "frame-ancestors 'none'",
    # No policy can be created, so the browser refuses to turn any string into markup or code.
    "require-trusted-types-for 'script'",
    "trusted-types 'none'",
)

_HEADERS: Final = (
    ("Content-Security-Policy", "; ".join(_POLICY)),
    ("Referrer-Policy", "no-referrer"),
)


def is_console(path: str) -> bool:
    return path in ("/", PATH.rstrip("/")) or path.startswith(PATH)


async def respond(request: Request) -> Response:
    """Respond to a GET whose path :func:`is_console`. The files contain no data, so they need no
    permission."""
    if not request.path.startswith(PATH):
        # Relative, so that it also works behind a proxy that adds a prefix.
        moved = text_response(HTTPStatus.FOUND, f"the console is at {PATH}")
        return moved._replace(headers=(("Location", f".{PATH}"),))
    found = _responses().get(request.path.removeprefix(PATH) or "index.html")
    return found or text_response(HTTPStatus.NOT_FOUND, f"the console is at {PATH}")


@cache
def _responses() -> dict[str, Response]:
    """All files at once: the path of a request never reaches the file system, and an upgrade of the
    package under a running node cannot mix the files of two releases."""
    directory = Path(__file__).with_name("static")
    return {
        file.relative_to(directory).as_posix(): Response(
            HTTPStatus.OK, file.read_bytes(), content_type, _HEADERS
        )
        for file in directory.rglob("*")
        if (content_type := _CONTENT_TYPES.get(file.suffix))
    }
