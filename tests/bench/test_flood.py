"""That ``make flood`` works. Its elections depend on the machine, so they are not checked."""

import pytest

from support.faults.flood import KINDS, measure


@pytest.mark.cluster
@pytest.mark.slow
@pytest.mark.parametrize("proxy", [None, "HAProxy, TCP"])
def test_clients_get_through_a_short_flood(tmp_path, proxy):
    figures, failures = measure(tmp_path, KINDS[:1], proxy, seconds=1.0)
    assert figures["new synchronous clients"].startswith("1 of 1"), failures
    assert figures["new asyncio clients"].startswith("1 of 1"), failures
