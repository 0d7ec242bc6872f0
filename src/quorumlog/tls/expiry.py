"""Finds the certificates of a node that have to be replaced first."""

import ssl
from contextlib import suppress
from functools import lru_cache
from typing import Any

from quorumlog.lifetimes import Lifetime, in_use


def lifetime_of(certificate: dict[str, Any]) -> Lifetime:
    """``certificate`` is as the module ``ssl`` describes one."""
    times = (ssl.cert_time_to_seconds(certificate[key]) for key in ("notBefore", "notAfter"))
    return Lifetime(*times)


def first_to_expire(own: Lifetime, cert: bytes, ca: bytes, now_s: float) -> dict[str, Lifetime]:
    """Return the lifetimes of ``node`` and, unless it has none in use, of ``authority``.

    ``cert`` and ``ca`` are the contents of the files. The certificate of the node ends early if an
    intermediate one in its file does.
    """
    found = {"node": min((own, *_authorities_in(cert)), key=lambda each: each.end_s)}
    if authorities := in_use(_authorities_in(ca), now_s):
        found["authority"] = min(authorities, key=lambda each: each.warning_s)
    return found


@lru_cache(maxsize=8)
def _authorities_in(pem: bytes) -> tuple[Lifetime, ...]:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    with suppress(ssl.SSLError):
        context.load_verify_locations(cadata=pem.decode("ascii", "ignore"))
    return tuple(lifetime_of(each) for each in context.get_ca_certs())
