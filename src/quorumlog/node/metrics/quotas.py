"""The metrics of quotas, and of the connections of clients."""

from collections import Counter

from quorumlog.broker.quotas.storage import Storage
from quorumlog.broker.quotas.tenants import Tenants
from quorumlog.node.metrics import families as f
from quorumlog.protocol.quotas import DEFAULT
from quorumlog.runtime.metrics import Samples
from quorumlog.runtime.time_slices import TimeSlices


async def add_quotas(
    samples: Samples, slices: TimeSlices, tenants: Tenants, storage: Storage, max_names: int
) -> None:
    """Only the first ``max_names`` subjects get series. Those with their own quota come first."""
    for protocol, count in Counter(peer.protocol for peer, _ in tenants.connections.all()).items():
        samples.set(f.CLIENT_CONNECTIONS, count, protocol)
    quotas, policy = tenants.metadata.quotas, tenants.metadata.policy
    if not quotas.by_subject:
        return
    used = tenants.use_in_cluster(storage.used) | tenants.use_here()
    waited_s = {(it.subject, it.name): it.waited_s for it in tenants.rates.buckets()}
    subjects = dict.fromkeys([*sorted(quotas.by_subject), *sorted(each for each, _ in used)])
    for subject in [each for each in subjects if each != DEFAULT][:max_names]:
        await slices.pause_if_due()
        for name, limit in quotas.limits_of(subject, policy).items():
            samples.set(f.QUOTA_LIMIT, limit, subject, name)
            samples.set(f.QUOTA_USED, used.get((subject, name), 0), subject, name)
            if (subject, name) in waited_s:
                samples.set(f.QUOTA_DELAY, waited_s[subject, name], subject, name)
