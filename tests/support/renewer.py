"""The second process that renews leases."""

import time

from quorumlog import Client
from quorumlog.client.renewer import MANY_THREADS


def is_renewed_externally(client: Client) -> bool:
    """Compute while holding a lock, until the second process has renewed it."""
    renewer = client._client._table_calls.renewer
    assert renewer is not None
    with client.lock("renewed") as held:
        client._background.run(renewer.prepare(MANY_THREADS))
        renewals, limit_s = held._lease._external, time.monotonic() + 60
        while renewals is not None and time.monotonic() < limit_s:
            if renewals.sent_s():
                return True
    return False
