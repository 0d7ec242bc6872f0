"""The rules of RFC 9112 for the head of a request that the parser does not check.

The *head* is the first line and the headers. A connection calls :func:`parse_head` after h11 has
parsed one. Most of these rules keep the node and a proxy before it from reading one request in two
ways.
"""

import re
from http import HTTPStatus
from typing import Final

import h11

from quorumlog._shared.net.http_server.messages import Refusal

_ABSOLUTE: Final = re.compile(r"(https?)://([^/?]*)(.*)", re.IGNORECASE)
"""A target as clients send it to a proxy, such as ``http://host/path``. Its host replaces the
header."""
_HOST: Final = re.compile(r"(\[[\w:.%~-]+\]|[\w.~%!$&'()*+,;=-]*)(:[0-9]*)?", re.ASCII)


def parse_head(head: h11.Request, is_secure: bool) -> tuple[str, str, dict[str, str]]:
    """Return the path, the query and the headers, as ``Request`` has them. Raises Refusal."""
    if not head.http_version.startswith(b"1."):
        raise Refusal(HTTPStatus.HTTP_VERSION_NOT_SUPPORTED, "the version must be HTTP/1.1")
    headers: dict[str, str] = {}
    for raw_name, raw_value in head.headers:
        name = raw_name.decode()
        value = raw_value.decode("latin-1")
        headers[name] = f"{headers[name]}, {value}" if name in headers else value
    # A proxy may have used the length, or may not know chunks. It would then see another end of the
    # body.
    if "transfer-encoding" in headers and (
        "content-length" in headers or head.http_version == b"1.0"
    ):
        raise Refusal(HTTPStatus.BAD_REQUEST, "a body must have a length or, in HTTP/1.1, chunks")
    _check_host(headers.get("host", ""))
    target = head.target.decode()
    if absolute := _ABSOLUTE.fullmatch(target):
        scheme, host, target = absolute.groups()
        _check_host(host, is_required=True)
        if scheme.lower() == "https" and not is_secure:
            raise Refusal(HTTPStatus.MISDIRECTED_REQUEST, "this port has no TLS: use http")
        headers["host"] = host
    path, _, query = target.partition("?")
    return path or "/", query, headers


def _check_host(host: str, *, is_required: bool = False) -> None:
    found = _HOST.fullmatch(host)
    if found is None or (is_required and not found[1]):
        raise Refusal(HTTPStatus.BAD_REQUEST, "the host must have the form HOST or HOST:PORT")
