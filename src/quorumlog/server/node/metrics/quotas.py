"""The metrics of quotas, and of the connections of clients.

The quota of a subject has several limits, each with a name. For each subject and name, the metrics
have the limit, the use, and for a rate the time for which requests were delayed.
"""

from collections import Counter

from quorumlog._base.runtime.metrics import Samples
from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog.protocol.quotas import DEFAULT
from quorumlog.server.access.quotas.storage import Storage
from quorumlog.server.access.quotas.tenants import Tenants
from quorumlog.server.node.metrics import families as f


async def add_quotas(samples: Samples, tenants: Tenants, storage: Storage, max_names: int) -> None:
    """Add the metrics. Only the first ``max_names`` subjects get series, and those with a quota of
    their own come first."""
    for protocol, count in Counter(peer.protocol for peer, _ in tenants.connections.all()).items():
        samples.set(f.CLIENT_CONNECTIONS, count, protocol)
    quotas = tenants.metadata.quotas
    policy = tenants.metadata.policy
    if not quotas.by_subject:
        return
    used = tenants.use_in_cluster(storage.used) | tenants.use_here()
    waited_s = {(rate.subject, rate.name): rate.waited_s for rate in tenants.rates.buckets()}
    subjects = dict.fromkeys([*sorted(quotas.by_subject), *sorted(subject for subject, _ in used)])
    for subject in [subject for subject in subjects if subject != DEFAULT][:max_names]:
        await defer_if_long(Work.REQUEST)
        for name, limit in quotas.limits_of(subject, policy).items():
            samples.set(f.QUOTA_LIMIT, limit, subject, name)
            samples.set(f.QUOTA_USED, used.get((subject, name), 0), subject, name)
            if (subject, name) in waited_s:
                samples.set(f.QUOTA_DELAY, waited_s[subject, name], subject, name)
