"""Keeps the pages of other sites from using a node through the browser of a developer.

Programs like curl send neither ``Origin`` nor ``Sec-Fetch-Site``, and a page cannot leave them out.
"""

from collections.abc import Collection, Mapping
from http import HTTPStatus

from quorumlog._shared.net.addresses import is_ip_address
from quorumlog._shared.net.http_server.messages import Refusal


def check_origin(headers: Mapping[str, str]) -> None:
    """Refuse a request that a page of another origin has made."""
    origin = headers.get("origin")
    site = headers.get("sec-fetch-site")
    if site is not None:
        # The browser knows best: a proxy may have changed the header Host.
        is_own = site in ("same-origin", "none")
    else:
        host = headers.get("host", "").lower()
        is_own = origin is None or origin.lower() in (f"http://{host}", f"https://{host}")
    if not is_own:
        raise Refusal(HTTPStatus.FORBIDDEN, "the pages of other origins cannot use this API")


def check_host(headers: Mapping[str, str], names: Collection[str]) -> None:
    """Refuse a name that is not known to belong to this node. The owner of a name could point it at
    this node, and its pages would then have the node's origin (DNS rebinding).

    Args:
        names: in lower case. ``*`` allows all.
    """
    header = headers.get("host", "localhost").lower()  # only HTTP/1.0 can leave it out
    host = header.partition("]")[0] if header.startswith("[") else header.partition(":")[0]
    host = host.removesuffix(".")
    if not (is_ip_address(host) or host == "localhost" or host in names or "*" in names):
        raise Refusal(
            HTTPStatus.FORBIDDEN,
            f"this node is not known as {host[:80]!r}: use its IP address, or add the name to its "
            "setting http_hosts",
        )
