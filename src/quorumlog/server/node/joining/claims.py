"""Decides when a node gives way to another cluster, and keeps it from starting again after that.

A node that loses its data directory, or starts without its mount, forms a new cluster if its
settings allow that. The old cluster still lists its address, and so *claims* it. A new cluster
*yields* to the claim: the node exits, and stores the claim in its directory. An established or a
restored cluster never yields, so no stray node can stop it.

``other_clusters.py`` finds the claims.
"""

import json
from dataclasses import asdict, dataclass
from typing import Final

from quorumlog._base.ports import Disk
from quorumlog._base.quoting import command_line, shell_word
from quorumlog._base.runtime.durable_files import read_file, replace_file
from quorumlog.errors import WrongCluster
from quorumlog.types import NodeId

CLAIM_NAME: Final = "claim.json"

NEW_S: Final = 600.0
"""A cluster counts as new for this time. That covers machines that boot at different speeds."""


@dataclass(frozen=True, slots=True)
class Claim:
    """Another cluster has a member at the address of this node.

    Attributes:
        address, gossip_address: those of the node that has told this. The second may be empty.
        member: the id of the member. Empty: not known.
        has_leader: the metadata of that cluster has a leader, so a majority of it runs.
        claimed_address: the address of this node at that time.
    """

    cluster_id: str
    address: str
    gossip_address: str = ""
    member: str = ""
    has_leader: bool = False
    claimed_address: str = ""

    def how_to_join(self) -> str:
        """Return the flag with which a new node joins that cluster, for use in a sentence."""
        if self.gossip_address:
            return f"`--join {shell_word(self.gossip_address)}`"
        return f"the gossip address of the node at {self.address} in --join"

    def removal(self) -> str:
        """Return the instruction that ends the claim, for use in a sentence."""
        if self.member:
            template = "quorumlog cluster remove {} --server {}"
            return f"run `{command_line(template, self.member, self.address)}`"
        members = command_line("quorumlog cluster members --server {}", self.address)
        return f"remove the failed member at this address by its id, which `{members}` shows"


@dataclass(frozen=True, slots=True)
class Standing:
    """What a node would give up if it yielded.

    Attributes:
        age_s: the time since this node has formed its cluster. None: it has joined one, or its
            directory is from a restore, an import, a ``file:`` address or an earlier release.
        is_unused: the cluster is known never to have had a topic or a table.
        is_alone: the cluster has no other node.
    """

    age_s: float | None
    is_unused: bool
    is_alone: bool

    def yields_to(self, claim: Claim) -> bool:
        if self.age_s is None:
            return False
        # The absolute value, because the clock may have been set back.
        is_new = abs(self.age_s) < NEW_S
        if self.is_unused:
            return is_new or self.is_alone
        # Clients may have written before the claim arrived. A node without a majority may be a
        # leftover, and is no reason to take data out of service.
        return is_new and claim.has_leader


def refusal(claim: Claim, directory: str) -> WrongCluster:
    """Return the error of the node in ``directory``, which has yielded to ``claim``."""
    aside = shell_word(f"{directory}.second-cluster")
    return WrongCluster(
        f"this node has formed a new cluster in {directory}, but its address belongs to a member "
        f"of cluster {claim.cluster_id}, which runs at {claim.address}. So it does not serve. "
        "If the member's disk is not mounted, mount it and start the node again. If the member's "
        f"data is lost, run `mkdir {aside} && mv {shell_word(directory)}/* {aside}`, start the "
        f"node with {claim.how_to_join()}, and then {claim.removal()}. "
        "If this is meant to be a new cluster, start the node at another address. To keep the "
        "address, stop all nodes of the other cluster, run "
        f"`rm {shell_word(f'{directory}/{CLAIM_NAME}')}`, and start the node again"
    )


def save_claim(disk: Disk, directory: str, node: NodeId, claim: Claim) -> None:
    """Store durably that ``node`` has yielded. This blocks. Raises OSError."""
    tree = {"format": 1, "node_id": node, "claim": asdict(claim)}
    replace_file(disk, f"{directory}/{CLAIM_NAME}", json.dumps(tree, indent=2).encode())


def check_not_claimed(disk: Disk, directory: str, node: NodeId, address: str) -> None:
    """Raise WrongCluster if ``node`` has yielded ``address`` before. This blocks."""
    path = f"{directory}/{CLAIM_NAME}"
    if not disk.exists(path):
        return
    try:
        tree = json.loads(read_file(disk, path))
        claim = Claim(**tree["claim"])
        if claim.claimed_address not in ("", address):
            # The node has moved, as a pod does. The file must not stop it once it is established.
            disk.remove(path)
            return
        error = refusal(claim, directory)
        # The member's own disk gets the file if it is mounted while the new node runs.
        is_own = tree["node_id"] == node
    except (OSError, ValueError, LookupError, TypeError):
        return  # if the other cluster still runs, it claims the address again
    if is_own:
        raise error
