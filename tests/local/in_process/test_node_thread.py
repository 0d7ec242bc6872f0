"""The nodes that share the one thread of a process."""

import subprocess
import sys

_LIMITS = """
import sys, quorumlog
from quorumlog.local.in_process.node_thread import node_thread

def show():
    nodes = node_thread().nodes.values()
    print([node._open.node.core.host.flush_place.limit_s for node in nodes])

first, second, third = (quorumlog.connect(f"file:{sys.argv[1]}/{n}?exclusive=1") for n in "abc")
for step in first.list_topics, second.list_topics, third.list_topics, first.close, second.close:
    step()
    show()
"""


def test_slower_flushes_stay_in_the_event_loop_only_while_a_node_has_it_for_itself(tmp_path):
    # In a new process, because other tests may have left nodes in this one.
    shown = subprocess.check_output([sys.executable, "-c", _LIMITS, tmp_path], text=True)
    limits_s = [[0.004], [0.001] * 2, [0.001] * 3, [0.001] * 2, [0.004]]
    assert shown.splitlines() == [str(each) for each in limits_s]
