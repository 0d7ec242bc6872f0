"""Flips a bit in the log of partition 0's leader, as a bad disk would."""

import asyncio
import os
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from examples.flights.outage import leader_of
from examples.local_cluster import LocalCluster, NodeFailed, NodeProcess
from quorumlog import AsyncClient

_WAIT_S: Final = 30


@dataclass(frozen=True)
class FlippedBit:
    node: NodeProcess
    offset: int
    path: Path
    position: int
    intact: bytes
    """The byte as it was."""

    @property
    def is_repaired(self) -> bool:
        with self.path.open("rb") as file:
            return os.pread(file.fileno(), 1, self.position) == self.intact


async def flip_bit(client: AsyncClient, topic: str, cluster: LocalCluster) -> FlippedBit:
    """Damage the first record of partition 0. It is old, so the leader has it only on its disk."""
    async with client.consumer(topic, partitions=[0], start="earliest", follow=False) as consumer:
        record = await anext(aiter(consumer))
    node = await leader_of(client, topic, cluster)
    # A small batch is in the node's journal first, and reaches its segment some seconds later.
    for _ in range(_WAIT_S):
        if flipped := await asyncio.to_thread(_flip, node, record.offset, record.value or b""):
            return flipped
        await asyncio.sleep(1)
    raise NodeFailed(
        f"{node.name} has not written the record at offset {record.offset} to a segment"
    )


def _flip(node: NodeProcess, offset: int, value: bytes) -> FlippedBit | None:
    for path in sorted(node.data.glob("groups/*/*.log")):
        with path.open("r+b") as file:
            position = file.read().find(value)
            if position >= 0:
                os.pwrite(file.fileno(), bytes([value[0] ^ 1]), position)
                return FlippedBit(node, offset, path, position, value[:1])
    return None
