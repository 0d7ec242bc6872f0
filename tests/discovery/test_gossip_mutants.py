"""Known bugs of gossip protocols, each with a test that must find it.

Without the bug, that test must pass. Its normal run checks this.
"""

import pytest

from sim.gossip.mutants import GOSSIP_MUTANTS
from sim.gossip.network import MakeNetwork
from sim.mutant import Mutant


@pytest.mark.parametrize("mutant", GOSSIP_MUTANTS, ids=lambda mutant: mutant.name)
@pytest.mark.mutants
def test_known_bug_makes_its_test_fail(mutant: Mutant, make_network: MakeNetwork) -> None:
    assert mutant.failure_of(lambda: mutant.check({"make_network": make_network})) is not None
