"""The table of "Protocol-Aware Recovery for Consensus-Based Storage" (FAST '18).

Three replicas have four batches each, and each of the twelve may be damaged: 4,096 cases. If each
batch is intact on a replica that is left, the case has to heal without an operator. Otherwise a
reader gets the records before the first lost one, and an error with its offset. After the loss is
accepted, it gets all others.

    python -m sim.corruption_table [--mode MODE] [--case NUMBER] [--jobs 2]
"""

import argparse
import asyncio
import itertools
import logging
import random
import sys
import traceback
from concurrent.futures import ProcessPoolExecutor
from typing import NamedTuple

import pytest

from quorumlog.errors import Corrupt, Unavailable
from quorumlog.log.format.batch import HEADER_SIZE, Kind
from support.damaged_cluster import DamagedCluster
from support.replica_cluster import draft
from support.virtual_time import run
from support.waiting import until

CASES = range(4096)
BATCHES = range(4)


class Mode(NamedTuple):
    """The circumstances of the damage.

    Attributes:
        down: how the nodes were stopped before it: "stop", "kill", or not at all.
        has_elections: each batch has its own term, and leaders fail during the repairs.
        loses_machine: one node never returns.
        has_tail: a cut-off leader has appended batches, which are damaged too.
        destroys: whole batches become zeros. Otherwise one bit flips, anywhere in the batch.
    """

    down: str = ""
    is_sealed: bool = False
    has_elections: bool = False
    loses_machine: bool = False
    has_tail: bool = False
    destroys: bool = False


MODES = {
    "stopped": Mode("stop"),
    "stopped-sealed": Mode("stop", is_sealed=True),
    "running": Mode(),
    "running-sealed": Mode(is_sealed=True),
    "elections": Mode("kill", has_elections=True),
    "lost-machine": Mode("kill", loses_machine=True),
    "uncommitted-tail": Mode("kill", has_tail=True),
    "zeroed": Mode("kill", has_elections=True, destroys=True),
}


def check(mode: str, case: int) -> None:
    run(_check(MODES[mode], case, random.Random(f"{mode} {case}")))


async def _check(mode: Mode, case: int, rng: random.Random) -> None:
    cluster = DamagedCluster(segment_bytes=1024 if mode.is_sealed else 1 << 20)
    await cluster.open()
    for batch in BATCHES:
        if mode.has_elections:
            await cluster.move_leader(rng.choice(cluster.nodes))
        await cluster.write(b"batch %d" % batch)
    await cluster.write(bytes(900), b"last")
    tail_node = await _add_tail(cluster, rng) if mode.has_tail else None
    if mode.down == "stop":
        await cluster.stop()
    elif mode.down == "kill":
        cluster.kill()

    places = itertools.product(cluster.nodes, BATCHES)
    damaged = {place for bit, place in enumerate(places) if case >> bit & 1}
    needing = _damage(cluster, damaged, tail_node, mode, rng)
    left = rng.sample(cluster.nodes, 2 if mode.loses_machine else 3)
    lost = [batch for batch in BATCHES if all((node, batch) in needing for node in left)]
    for node in left if mode.down else ():
        await cluster.open_node(node)
    if mode.has_elections:
        await _fail_nodes(cluster, rng)

    if lost:
        await _check_loss(cluster, lost, is_served=not mode.destroys)
    await cluster.assert_readable(lost)
    await cluster.assert_healed(lost)
    await cluster.close()


async def _add_tail(cluster: DamagedCluster, rng: random.Random) -> str:
    """Let a cut-off leader append two batches. The others may go on without it."""
    leader, node = await cluster.leader(), await cluster.leader_node()
    cluster.wire.cut.add(node)
    for _ in range(2):
        leader.propose(draft(b"uncommitted")).add_done_callback(lambda done: done.exception())
    await until(lambda: leader.log.written_index == leader.log.last_index)
    if rng.random() < 0.5:
        await cluster.write(b"of the next leader")
    cluster.wire.cut.clear()
    return node


def _damage(
    cluster: DamagedCluster,
    damaged: set[tuple[str, int]],
    tail_node: str | None,
    mode: Mode,
    rng: random.Random,
) -> set[tuple[str, int]]:
    """Returns those that need a copy. A batch with one wrong bit in its header does not."""
    needing = set()
    for node in cluster.nodes:
        records = cluster.record_places(node)
        if node == tail_node:
            # The first one at least. An intact tail may be committed by a later leader.
            tail = [it for it in cluster.places(node) if it[2].kind is Kind.RECORDS][-2:]
            for place in tail[: rng.randint(1, 2)]:
                cluster.flip(node, place)
        for batch in (batch for batch in BATCHES if (node, batch) in damaged):
            place = records[batch]
            at = rng.randrange(0 if rng.random() < 0.25 else HEADER_SIZE, place[2].size_bytes)
            if mode.destroys:
                cluster.destroy(node, place)
            else:
                cluster.flip(node, place, at, rng.randrange(8))
            if mode.destroys or at >= HEADER_SIZE:
                needing.add((node, batch))
    return needing


async def _fail_nodes(cluster: DamagedCluster, rng: random.Random) -> None:
    for _ in range(2):
        await asyncio.sleep(rng.choice((0.001, 0.01, 0.5)) * rng.random())
        leaders = [node for node in cluster.hosts if cluster.replica(node).core.leadership]
        node = rng.choice(leaders or cluster.nodes)
        cluster.power_cut(node)
        await cluster.open_node(node)


async def _check_loss(cluster: DamagedCluster, lost: list[int], *, is_served: bool) -> None:
    """``is_served``: the headers are known, so a leader can build its state."""
    if is_served:
        found: dict[int, bytes] = {}
        with pytest.raises((Corrupt, Unavailable), match=f"the record at offset {lost[0]}"):
            await cluster.read(found)
        assert found == dict(enumerate(cluster.values[: lost[0]]))
    cluster.scrub()

    def is_named(node: str) -> bool:
        return [at for each in cluster.damage(node) for at in each.offsets] == lost

    await until(lambda: all(map(is_named, cluster.hosts)))
    await cluster.accept_loss()


def _failure_of(task: tuple[str, int]) -> str:
    try:
        check(*task)
    except Exception:
        return f"--mode {task[0]} --case {task[1]}\n{traceback.format_exc(chain=False)}"
    return ""


def main() -> int:
    parser = argparse.ArgumentParser(description="Damage the batches of three replicas.")
    parser.add_argument("--mode", choices=MODES, action="append")
    parser.add_argument("--case", type=int)
    parser.add_argument("--every", type=int, default=1, help="run one of this many cases")
    parser.add_argument("--jobs", type=int, default=1)
    arguments = parser.parse_args()
    if arguments.case is not None:
        logging.basicConfig(level=logging.INFO, format="%(message)s")
        for mode in arguments.mode or MODES:
            check(mode, arguments.case)
        return 0
    cases, status = CASES[:: arguments.every], 0
    with ProcessPoolExecutor(arguments.jobs) as pool:
        for mode in arguments.mode or MODES:
            results = pool.map(_failure_of, [(mode, case) for case in cases], chunksize=16)
            failures = list(filter(None, results))
            print(
                *failures[:3],
                f"{mode}: {len(cases) - len(failures)} of {len(cases)} cases pass",
                sep="\n",
                flush=True,
            )
            status |= bool(failures)
    return status


if __name__ == "__main__":
    sys.exit(main())
