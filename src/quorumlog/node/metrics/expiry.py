"""The metrics of certificates and tokens."""

import math
from collections import defaultdict
from collections.abc import Collection

from quorumlog.net.tls.certificates import NodeCertificates
from quorumlog.node.metrics import families as f
from quorumlog.permissions.tokens import Token, lifetime_of
from quorumlog.runtime.lifetimes import Lifetime, in_use
from quorumlog.runtime.metrics import Samples
from quorumlog.runtime.time_slices import TimeSlices


def add_certificates(samples: Samples, certificates: NodeCertificates, now_s: float) -> None:
    samples.set(f.CERTIFICATES_REFUSED, bool(certificates.refusal))
    for kind, lifetime in certificates.lifetimes(now_s).items():
        samples.set(f.CERTIFICATE_START, lifetime.begin_s, kind)
        samples.set(f.CERTIFICATE_EXPIRY, lifetime.end_s, kind)


async def add_tokens(
    samples: Samples, slices: TimeSlices, tokens: Collection[Token], now_s: float
) -> None:
    by_principal = defaultdict[str, list[Lifetime]](list)
    for token in tokens:
        await slices.pause_if_due()
        by_principal[token.principal].append(lifetime_of(token))
    ending: list[Lifetime] = []
    for lifetimes in by_principal.values():
        await slices.pause_if_due()
        ending += (each for each in in_use(lifetimes, now_s) if each.end_s < math.inf)
    due = [each for each in ending if now_s > each.warning_s]
    samples.set(f.TOKENS, len(tokens))
    samples.set(f.EXPIRING_TOKENS, len(due))
    if ending:
        samples.set(f.TOKEN_EXPIRY, min(each.end_s for each in due or ending))
