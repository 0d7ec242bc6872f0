"""What this release adds to the logs of partitions and tables has a feature level, or needs none.

The commands of the metadata have their own table, in ``broker/metadata/levels.py``. Those of level
0.2 must keep their effects.
"""

import os
import pickle
import subprocess
import sys
from random import Random

from quorumlog.broker._pb import metadata_pb2
from quorumlog.broker.metadata.levels import LEVEL_0_2, check_level
from quorumlog.broker.metadata.state import MetadataState
from upgrade import stored_formats
from upgrade.release import RELEASE_0_2, source_of

NEEDS_LEVEL_0_3 = {"seal checkpoint", "command QLS 4", "field Record.event_time_ms"}

IGNORED_BY_RELEASE_0_2 = {
    "field Header.stamp",
    "row RESTORED",
    "row WAIT",
    "key starting/",
    "key blocked/",
    "key changed/",
    "key prefix/",
    "key member/kafka/",
    "key kafka/members",
    "key kafka/generation",
    "key kafka/type",
    "key kafka/commit/",
}
"""Decision 0037 has the reasons."""


APPLY = """
import pickle, sys
from quorumlog.broker.metadata.state import MetadataState

state, found = MetadataState(), []
for index, command in enumerate(pickle.load(sys.stdin.buffer), 1):
    found.append((state.apply(command, index).error, state.snapshot()))
pickle.dump(found, sys.stdout.buffer)
"""


def run_release_0_2(*arguments, stdin=b""):
    environment = os.environ | {"PYTHONPATH": str(source_of(RELEASE_0_2))}
    return subprocess.check_output([sys.executable, *arguments], env=environment, input=stdin)


def test_everything_that_release_0_2_does_not_know_is_listed():
    printed = run_release_0_2(stored_formats.__file__).decode()
    old, new = set(printed.splitlines()), set(stored_formats.names())
    assert old <= new
    assert new - old == NEEDS_LEVEL_0_3 | IGNORED_BY_RELEASE_0_2


def random_command(rng, state):
    nodes = rng.sample("abcdefg", rng.randint(1, 5))
    name = rng.choice(["t", "u", "quorumlog-locks", "t.dead"])
    group = rng.randrange(max(1, state.next_group - 8), state.next_group + 1)
    partition = state.group(group)
    config = rng.choice([{}, {}, {"table": True}, {"cleanup": "compact"}, {"key_index": True}])
    topic = {"name": name, "config": config, "candidates": nodes}
    topic |= {"partitions": rng.randrange(3), "replicas": rng.randrange(4)}
    moved = partition and {
        "group": group,
        "move": partition.reassignment_index,
        "replicas": partition.target,
        "settled_index": state.applied_index,
    }
    commands = {
        "register_node": {"node": {"id": nodes[0], "address": "h:1", "version": "0.3.0"}},
        "create_topic": topic,
        "alter_topic": topic,
        "delete_topic": {"name": name},
        "assign_replicas": {"group": group, "wanted": nodes},
        "replicas_moved": {"moved": [moved] if moved else []},
        "drain_node": {"node": nodes[0], "undo": rng.random() < 0.7, "candidates": nodes},
        "remove_node": {"node": rng.choice("fg"), "candidates": nodes},
        "forget_node": {"node": nodes[0]},
        "set_voters": {"voters": nodes, "voters_index": state.voters_index},
        "set_cluster": {"metadata_voters": rng.randrange(6)},
    }
    kind = rng.choice(sorted(commands))
    return metadata_pb2.Command(**{kind: commands[kind]})


def test_at_level_0_2_the_same_commands_give_both_releases_the_same_metadata():
    rng, state, commands, found = Random(1), MetadataState(), [], []
    for index in range(1, 2000):
        command = random_command(rng, state)
        check_level(command, LEVEL_0_2)
        commands.append(command.SerializeToString())
        found.append((state.apply(commands[-1], index).error, state.snapshot()))
    assert sum(not error for error, _ in found) > 500
    assert pickle.loads(run_release_0_2("-c", APPLY, stdin=pickle.dumps(commands))) == found
