"""The metrics that tell an operator when certificates and tokens expire.

``node_metrics.py`` calls these functions for each collection. ``runtime/lifetimes.py`` decides
which tokens may still be in use, and when the warning about one begins. All times are in seconds
since 1970.
"""

import math
from collections import defaultdict
from collections.abc import Collection

from quorumlog._base.runtime.lifetimes import Lifetime, in_use
from quorumlog._base.runtime.metrics import Samples
from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog._shared.net.tls.certificates import NodeCertificates
from quorumlog._shared.permissions.tokens import Token, lifetime_of
from quorumlog.server.node.metrics import families as f


def add_certificates(samples: Samples, certificates: NodeCertificates, now_s: float) -> None:
    """Add when the node's certificate and its trusted authorities begin and end, and whether the
    node has refused new files."""
    samples.set(f.CERTIFICATES_REFUSED, bool(certificates.refusal))
    for kind, lifetime in certificates.lifetimes(now_s).items():
        samples.set(f.CERTIFICATE_START, lifetime.begin_s, kind)
        samples.set(f.CERTIFICATE_EXPIRY, lifetime.end_s, kind)


async def add_tokens(samples: Samples, tokens: Collection[Token], now_s: float) -> None:
    """Add the number of tokens, the number of those in their time of warning, and the next end."""
    # By principal, because a renewed token replaces only an older one of the same principal.
    by_principal = defaultdict[str, list[Lifetime]](list)
    for token in tokens:
        await defer_if_long(Work.REQUEST)
        by_principal[token.principal].append(lifetime_of(token))
    ending: list[Lifetime] = []
    for lifetimes in by_principal.values():
        await defer_if_long(Work.REQUEST)
        ending += (lifetime for lifetime in in_use(lifetimes, now_s) if lifetime.end_s < math.inf)
    due = [lifetime for lifetime in ending if now_s > lifetime.warning_s]
    samples.set(f.TOKENS, len(tokens))
    samples.set(f.EXPIRING_TOKENS, len(due))
    if ending:
        # Those that are due come first, so that the time belongs to a token of the warning.
        samples.set(f.TOKEN_EXPIRY, min(lifetime.end_s for lifetime in due or ending))
