"""``If-Match`` and ``If-None-Match``, as in RFC 9110, section 13.

An *ETag* names one version of a resource. With ``If-Match``, a request is carried out only if the
resource has one of the given tags, which keeps a write from replacing a change that its caller has
not seen. With ``If-None-Match``, only if it has none of them. ``*`` is any tag, so it asks whether
the resource exists. A *weak* tag begins with ``W/``, and counts only for ``If-None-Match``.

``http/gateway.py`` parses the headers of each request. For a read, it checks them against the
finished response, with ``applied_to``. For a write, ``http/etags.py`` has to check them before.
"""

import re
from collections.abc import Mapping
from http import HTTPStatus
from typing import Final, NamedTuple

from quorumlog._shared.net.http_server.messages import Refusal, Response

IF_MATCH: Final = "If-Match"
IF_NONE_MATCH: Final = "If-None-Match"
ETAG: Final = "ETag"
ANY: Final = "*"

_TAG: Final = r'(?:W/)?"[!#-~\x80-\xff]*+"'
_TAGS: Final = re.compile(rf"[ \t,]*+(?:{_TAG}[ \t]*+(?:,[ \t,]*+|\Z))++")


class Preconditions(NamedTuple):
    """The tags of both headers, with their quotes, or ``ANY``. Empty: the header is absent."""

    match: tuple[str, ...]
    none_match: tuple[str, ...]

    @staticmethod
    def of(method: str, headers: Mapping[str, str]) -> "Preconditions":
        """Parse ``headers``, whose names are in lower case. Raises Refusal for a malformed one."""
        match = _tags(headers, IF_MATCH)
        try:
            return Preconditions(match, _tags(headers, IF_NONE_MATCH))
        except Refusal:
            if method not in ("GET", "HEAD"):
                raise
            # Some callers send an empty If-None-Match, or any text to pass caches. A read can
            # ignore it, because its only effect would be a response without the body.
            return Preconditions(match, ())

    def failing(self, tag: str | None) -> str:
        """Return the name of the first header whose condition is false, or ``""``.

        Args:
            tag: the strong tag of the resource. Empty: it has none. None: it does not exist.
        """
        if self.match and (tag is None or {ANY, tag}.isdisjoint(self.match)):
            return IF_MATCH
        if tag is not None and not {ANY, tag, f"W/{tag}"}.isdisjoint(self.none_match):
            return IF_NONE_MATCH
        return ""

    def check(self, tag: str | None) -> None:
        """Raise Refusal if a condition is false. ``tag`` is as for :meth:`failing`."""
        if header := self.failing(tag):
            found = {None: "does not exist", "": "has no ETag"}.get(tag, f"has the ETag {tag}")
            raise Refusal(
                HTTPStatus.PRECONDITION_FAILED,
                f"{header} is false, because the resource {found}: read it again",
                *([(ETAG, tag)] if tag else []),
            )

    def applied_to(self, response: Response) -> Response:
        """Return what a GET or HEAD gets instead of ``response``: 304 without a body if
        If-None-Match is false. Raises Refusal, with 412, if If-Match is false."""
        if response.status is not HTTPStatus.OK or not any(self):
            return response
        tag = dict(response.headers).get(ETAG, "")
        if self.failing(tag) == IF_NONE_MATCH:
            return response._replace(status=HTTPStatus.NOT_MODIFIED, body=b"")
        self.check(tag)
        return response


def _tags(headers: Mapping[str, str], name: str) -> tuple[str, ...]:
    value = headers.get(name.lower())
    if value is None:
        return ()
    if value == ANY:
        return (ANY,)
    if not _TAGS.fullmatch(value):
        raise Refusal(
            HTTPStatus.BAD_REQUEST,
            f"{name} must be * or a list of ETags with their double quotes, not {value[:80]!r}",
        )
    return tuple(re.findall(_TAG, value))
