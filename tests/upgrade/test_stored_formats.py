"""What this release adds to the logs of partitions and tables has a feature level, or needs none.

The same holds for the commands of the metadata. Those of earlier levels must keep their effects.
"""

import os
import pickle
import re
import subprocess
import sys
from collections import Counter
from pathlib import Path
from random import Random

import pytest

import quorumlog
from quorumlog._base.runtime.system import SystemDisk
from quorumlog.replication.catch_up.resync import ResyncMarker, read_marker, write_marker
from quorumlog.server.metadata import snapshot
from quorumlog.server.metadata._pb import metadata_pb2
from quorumlog.server.metadata.levels import (
    LEVEL_0_3,
    LEVEL_0_4,
    LEVELS,
    OLDEST,
    UNRAISED,
    raise_command,
)
from quorumlog.server.metadata.state import MetadataState
from upgrade import stored_formats
from upgrade.release import (
    RELEASE_0_2,
    RELEASE_0_3,
    RELEASE_0_4,
    RELEASE_0_5,
    RELEASE_0_6,
    RELEASE_0_7,
    RELEASE_0_8,
    RELEASES,
    environment_of,
    source_of,
)

IGNORED_BY_RELEASE_0_8: set[str] = set()
"""Only new names in a released format belong here, with a test that earlier releases keep them and
work as before."""

NEEDS_LEVEL_0_9: set[str] = set()
"""All else that release 0.8 does not know. That level does not exist yet."""

IGNORED_BY_RELEASE_0_7 = {
    *("key failed/", "key lost/", "key picked/", "key ahead/"),  # test_queue_changes.py
    *("key checks-ranges", "key letter-round/", "key letter-marks/"),  # test_dead_letters.py
    *("key skip/", "key stuck/"),
    # test_new_protocol_of_releases.py
    *("key kafka/seated", "key kafka/epoch", "key kafka/setting/", "key kafka/since"),
}

DERIVED_OBJECTS = {r'magic b"QLU\x01"'}
"""Release 0.7 never opens the checkpoint of an erasure, and needs none (test_mixed_buckets.py)."""

IGNORED_BY_RELEASE_0_6 = {"key finished/", "key letter-topic/", "key letters/", "key redriven/"}

DERIVED_FILES = {r'magic b"QLR\x01"', r'magic b"QLX\x01"'}
"""Release 0.6 never opens these, and they count only for the batches that they were made from."""

IGNORED_BY_RELEASE_0_5 = {"loss checkpoint"}  # tests/server/node/repair/test_lost_events.py

IGNORED_BY_RELEASE_0_4 = {"key packed/ of transactions"}  # it takes these ids for expired ones

NEEDS_LEVEL_0_4 = {"command QLS 5", "catalog QLG 1", "codec PACKED", "codec KAFKA", "codec BOUNDED"}
NEEDS_LEVEL_0_4 |= {"flag 2", "command QLE 1", "command QLS 6", "state QLN 5"}  # transactions
NEEDS_LEVEL_0_4 |= {"key unused", "key moved-in", "key id", "key kafka/pending/"}  # groups
NEEDS_LEVEL_0_4 |= {"key metadata-index", "key moved-out"}  # the shared table of groups
NEEDS_LEVEL_0_4 |= {f"key {prefix}/ of transactions" for prefix in ("open", "idle", "ending")}

NEEDS_LEVEL_0_3 = {"seal checkpoint", "command QLS 4", "state QLN 4", "field Record.event_time_ms"}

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
"""docs/design/compatibility.md has the reasons."""


APPLY = """
import pickle, sys
from quorumlog.broker.metadata.state import MetadataState

state, found = MetadataState(), []
for index, command in enumerate(pickle.load(sys.stdin.buffer), 1):
    found.append((state.apply(command, index).error, state.snapshot()))
pickle.dump(found, sys.stdout.buffer)
"""

FIELDS = """
from quorumlog.server.metadata._pb.metadata_pb2 import DESCRIPTOR

for message in DESCRIPTOR.message_types_by_name.values():
    print(message.name, [(field.name, field.number) for field in message.fields])
"""

READ_MARKER = """
import dataclasses, pickle, sys
from quorumlog.replication.catch_up.resync import read_marker
from quorumlog.runtime.system import SystemDisk

pickle.dump(dataclasses.astuple(read_marker(SystemDisk(), sys.argv[1])), sys.stdout.buffer)
"""


def run_release(commit, *arguments, stdin=b""):
    environment = os.environ | environment_of(commit)
    return subprocess.check_output([sys.executable, *arguments], env=environment, input=stdin)


def names_of(commit):
    return set(run_release(commit, stored_formats.__file__).decode().splitlines())


def test_everything_that_an_earlier_release_does_not_know_is_listed():
    of_0_2, of_0_3, of_0_4, of_0_5, of_0_6 = map(
        names_of, (RELEASE_0_2, RELEASE_0_3, RELEASE_0_4, RELEASE_0_5, RELEASE_0_6)
    )
    of_0_7, of_0_8 = names_of(RELEASE_0_7), names_of(RELEASE_0_8)
    present = set(stored_formats.names())
    assert of_0_2 <= of_0_3 <= of_0_4 <= of_0_5 <= of_0_6 <= of_0_7 <= of_0_8 <= present
    assert of_0_3 - of_0_2 == NEEDS_LEVEL_0_3 | IGNORED_BY_RELEASE_0_2
    assert of_0_4 - of_0_3 == NEEDS_LEVEL_0_4
    assert of_0_5 - of_0_4 == IGNORED_BY_RELEASE_0_4
    assert of_0_6 - of_0_5 == IGNORED_BY_RELEASE_0_5
    assert of_0_7 - of_0_6 == IGNORED_BY_RELEASE_0_6
    assert of_0_8 - of_0_7 == IGNORED_BY_RELEASE_0_7


def versions_in(package: Path) -> Counter[str]:
    """The magics and format numbers among the constants of all modules, wherever they are."""
    found = Counter()
    constant = re.compile(
        r"^([A-Z0-9_]+)(?:: Final)? = (?:int.from_bytes.)?(b\"[^\"]+\"|\d+$)", re.M
    )
    for directory, _, files in os.walk(package, followlinks=True):
        for path in (Path(directory, name) for name in files if name.endswith(".py")):
            for name, value in constant.findall(path.read_text("utf-8")):
                if value.startswith('b"QL'):
                    found[f"magic {value}"] += 1
                elif "FORMAT" in name or name.strip("_") == "VERSION":
                    found[f"{name} {value}"] += 1
    return found


def test_a_feature_level_guards_every_new_format():
    of_0_4, of_0_5, of_0_6, of_0_7, of_0_8 = (
        versions_in(source_of(each) / "quorumlog")
        for each in (RELEASE_0_4, RELEASE_0_5, RELEASE_0_6, RELEASE_0_7, RELEASE_0_8)
    )
    # The search finds the commit file and the backups that release 0.5 has added without a level.
    assert {'magic b"QLK"', "FORMAT 3"} <= set(of_0_5 - of_0_4)
    assert set(of_0_7 - of_0_6) == DERIVED_FILES
    assert set(of_0_8 - of_0_7) == DERIVED_OBJECTS
    new_versions = set(versions_in(Path(quorumlog.__file__).parent) - of_0_8)
    new_names = set(stored_formats.names()) - names_of(RELEASE_0_8)
    assert new_versions | (new_names - IGNORED_BY_RELEASE_0_8) == NEEDS_LEVEL_0_9


@pytest.mark.parametrize("reason", ["rot", "x" * 2000], ids=["short", "longest"])
def test_release_0_7_ignores_the_former_end_in_a_resync_marker(tmp_path, reason):
    write_marker(SystemDisk(), str(tmp_path), ResyncMarker(5000, 1, reason, 0, (3, 40)))
    marker = read_marker(SystemDisk(), str(tmp_path))
    assert marker == ResyncMarker(5000, 1, reason[:984], 0, (3, 40))
    answer = run_release(RELEASE_0_7, "-c", READ_MARKER, tmp_path)
    assert pickle.loads(answer) == (5000, 1, marker.reason, 0)


def test_no_command_of_the_metadata_has_a_field_that_the_last_release_lacks():
    """Its nodes would stop at such a field, so that needs a new feature level."""
    assert run_release(RELEASE_0_8, "-c", FIELDS) == run_release(None, "-c", FIELDS)


def random_command(rng, state):
    nodes = rng.sample("abcdefg", rng.randint(1, 5))
    name = rng.choice(["t", "u", "quorumlog-locks", "t.dead"])
    group = rng.randrange(max(1, state.next_group - 8), state.next_group + 1)
    partition = state.group(group)
    config = rng.choice([{}, {}, {"table": True}, {"cleanup": "compact"}, {"key_index": True}])
    if state.has_level(OLDEST):
        config |= rng.choice([{}, {"loss_guard": True}, {"loss_guard": False}])
    topic = {"name": name, "config": config, "candidates": nodes}
    topic |= {"partitions": rng.randrange(3), "replicas": rng.randrange(4)}
    moved = partition and {
        "group": group,
        "move": partition.reassignment_index,
        "replicas": partition.target,
        "settled_index": state.applied_index,
    }
    commands = {
        "register_node": {"node": {"id": nodes[0], "address": "h:1", "version": "0.4.0"}},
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
    if state.has_level(LEVEL_0_3):
        commands |= commands_of_level_0_3(rng, state, topic)
    if state.has_level(LEVEL_0_4) and rng.random() < 0.5:
        commands |= commands_of_level_0_4(rng, topic)
    kind = rng.choice(sorted(commands))
    return metadata_pb2.Command(**{kind: commands[kind]})


def commands_of_level_0_3(rng, state, topic):
    name, nodes = topic["name"], topic["candidates"]
    group = rng.randrange(max(1, state.next_group - 8), state.next_group + 1)
    partition = state.group(group)
    move = {"group": group, "present": partition.target if partition else [], "wanted": nodes}
    deletions = [
        {"first_group": each.first_group, "kept_until_ms": each.kept_until_ms}
        for each in state.deleted_topics()
    ]
    deletion = rng.choice([*deletions, {"first_group": group}])
    limit = {"name": "partitions", "value": rng.randrange(1, 20)}
    return {
        "create_topic": topic | {"target_replicas": rng.randrange(4), "owner": "ann"},
        "delete_topic": {"name": name, "kept_until_ms": rng.randrange(3)},
        "undelete_topic": {"first_group": deletion["first_group"], "name": name},
        "purge_topics": {"deletions": [deletion]},
        "assign_replicas": {"group": group, "wanted": nodes, "pin": rng.random() < 0.5},
        "balance_replicas": {"moves": [move]},
        "set_quota": {"subject": "principal:ann", "limits": rng.choice([[], [limit]])},
        "note_backup": {"time_ms": state.applied_index, "max_age_s": 60},
    }


def commands_of_level_0_4(rng, topic):
    assigned = [{"nodes": topic["candidates"][: topic["replicas"]]}] * topic["partitions"]
    topic = topic | {
        "config": topic["config"] | rng.choice([{}, {"compression": "lz4"}]),
        "assignments": rng.choice([[], assigned]),
        "uses_drained": rng.random() < 0.5,
    }
    return {
        "create_topic": topic,
        "alter_topic": topic | {"moves_nothing": rng.random() < 0.5},
        "set_cluster": {"expire_groups_after_s": rng.choice([0, 86_400])},
    }


@pytest.mark.parametrize("release", sorted(RELEASES)[1:], ids=str)
def test_at_its_level_the_same_commands_give_an_earlier_release_the_same_metadata(release):
    level = max(each for each in LEVELS if each <= release)
    rng, state, commands, found = Random(1), MetadataState(), [], []
    for index in range(1, 2000):
        is_raised_now = index == 200 and level > UNRAISED
        command = raise_command(level) if is_raised_now else random_command(rng, state)
        commands.append(command.SerializeToString())
        found.append((state.apply(commands[-1], index).error, state.snapshot()))
    assert sum(not error for error, _ in found) > 500
    answer = run_release(RELEASES[release], "-c", APPLY, stdin=pickle.dumps(commands))
    expected = pickle.loads(answer)
    # Before the first raise, earlier releases write a format without a level.
    first_equal = 199 if level > UNRAISED else len(found)
    assert expected[first_equal:] == found[first_equal:]
    decoded = [(error, snapshot.decode(state)) for error, state in found[:first_equal]]
    assert [(error, snapshot.decode(state)) for error, state in expected[:first_equal]] == decoded
