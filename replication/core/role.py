"""The role of a member (Raft figure 4, with the pre-vote of dissertation §9.6).

::

                 timeout                 majority            majority
    FOLLOWER ----------> PRE_CANDIDATE ----------> CANDIDATE ----------> LEADER
       |                                              ^
       +----------------------------------------------+  TimeoutNow, or campaign()

A candidate or pre-candidate without a majority starts again as PRE_CANDIDATE. Late votes of its
term, from members with slow disks, still count: it then becomes CANDIDATE and LEADER. A message
with a newer term, or from the leader of the present one, makes any role a FOLLOWER. A leader also
steps down without contact to a majority. A learner is always a FOLLOWER.
"""

from enum import Enum
from typing import Final


class Role(Enum):
    """The role of a member in its present term."""

    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre-candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


TRANSITIONS: Final[dict[Role, tuple[Role, ...]]] = {
    Role.FOLLOWER: (Role.FOLLOWER, Role.PRE_CANDIDATE, Role.CANDIDATE),
    Role.PRE_CANDIDATE: (Role.FOLLOWER, Role.PRE_CANDIDATE, Role.CANDIDATE),
    Role.CANDIDATE: (Role.FOLLOWER, Role.PRE_CANDIDATE, Role.CANDIDATE, Role.LEADER),
    Role.LEADER: (Role.FOLLOWER,),
}
