"""The *plan* of a restore: what its nodes must agree on, as a text that the operator passes on.

Each node of a new cluster restores by itself, and all must get the same result. So the first one
chooses everything that depends on a clock or on chance, and prints a plan for each other node. The
text has the fields of :class:`Plan` and a checksum, with numbers in hexadecimal::

    BACKUP.TIME_MS.RESTORE_MS.NONCE.NODES.NUMBER.CHECKSUM
"""

from dataclasses import dataclass, replace
from hashlib import sha256
from random import Random

from fastcrc.crc32 import iscsi as crc32c

from quorumlog.errors import ConfigError
from quorumlog.types import NodeId


@dataclass(frozen=True, slots=True)
class Plan:
    """The plan for one node. The plans of one restore differ only in ``number``.

    Attributes:
        backup: the id of the newest backup to use.
        time_ms: the time to restore. 0: the end of that backup.
        restore_ms: the time of the restore, which every node uses instead of its own clock.
            Restored tables compute their next revision from it (``tables/restoring.py``).
        nonce: a random number, which makes the node ids differ from those of any other restore.
        nodes: how many nodes the new cluster has.
        number: that of this node among the ``nodes``, from 1.
    """

    backup: str
    time_ms: int
    restore_ms: int
    nonce: int
    nodes: int
    number: int

    @staticmethod
    def new(backup: str, time_ms: int, restore_ms: int, nodes: int, rng: Random) -> "Plan":
        """Return the plan for the first node of a new restore."""
        return Plan(backup, time_ms, restore_ms, rng.getrandbits(64), nodes, 1)

    @staticmethod
    def parse(text: str) -> "Plan":
        """The inverse of ``str``. Raises ConfigError."""
        backup, *numbers = text.split(".")
        try:
            plan = Plan(backup, *(int(each, 16) for each in numbers[:-1]))
        except (ValueError, TypeError):
            plan = None
        # Formatting the plan again also compares the checksum.
        if plan is None or str(plan) != text or not 1 <= plan.number <= plan.nodes:
            raise ConfigError("the plan is not valid: copy it from the output of the first node")
        return plan

    def __str__(self) -> str:
        numbers = (self.time_ms, self.restore_ms, self.nonce, self.nodes, self.number)
        text = ".".join([self.backup, *(f"{number:x}" for number in numbers)])
        return f"{text}.{crc32c(text.encode(errors='replace')):x}"

    @property
    def of_all_nodes(self) -> list["Plan"]:
        return [replace(self, number=number) for number in range(1, self.nodes + 1)]

    @property
    def node_id(self) -> NodeId:
        """The id of this plan's node. Each node can compute those of the others."""
        return NodeId(sha256(str(self).encode()).hexdigest()[:32])
