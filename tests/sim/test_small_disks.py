"""Random moves between disks that cannot hold all partitions, while nodes crash."""

import asyncio
import random
from unittest.mock import patch

import pytest

from quorumlog.server.status.room import DiskRoom
from sim.history import Violation
from support.small_moves import PARTITION_BYTES, SmallDisks

NODES = ("n1", "n2", "n3", "n4")
ORDERS = 12


def run(seed):
    rng = random.Random(seed)

    async def scenario(cluster):
        await cluster.start("n1")
        groups = await cluster.fill(*NODES)
        for name in NODES:
            # Room for one more partition, and not for two.
            cluster.leave_free(name, 2 * PARTITION_BYTES)
        for _ in range(ORDERS):
            target = rng.choice(NODES)
            for group in rng.sample(groups, rng.randint(1, 3)):
                await cluster.assign(group, target)
            await asyncio.sleep(rng.uniform(0, 4))
            if rng.random() < 0.3:
                node = cluster.nodes[rng.choice(NODES)]
                cluster.crash(node)
                cluster.restart(node, rng.uniform(0.1, 1))
        for name in NODES:
            cluster.leave_free(name, 8 * PARTITION_BYTES)
        await cluster.until_whole()
        assert all(map(cluster.has_all_records, groups))

    SmallDisks(len(NODES)).run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_no_move_fills_a_disk_and_all_end_when_there_is_room(seed):
    run(seed)


@pytest.mark.slow
def test_moves_without_a_check_of_their_room_are_found():
    def run_seeds():
        for seed in range(10):
            run(seed)

    with (
        patch.object(DiskRoom, "_shortage_of", return_value=None),
        pytest.raises(Violation, match="is full"),
    ):
        run_seeds()
