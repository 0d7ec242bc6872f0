"""Three nodes go from an earlier release to this one, back, and up again, with clients of both."""

import json
import subprocess
import sys
from collections import defaultdict
from contextlib import ExitStack, suppress
from copy import deepcopy
from pathlib import Path

import pytest

from examples.local_cluster import LocalCluster
from examples.local_cluster.node_process import wait_all_serving
from quorumlog import Client, Unavailable, __version__
from quorumlog._base.runtime.system import environment_without_settings
from quorumlog.protocol.releases import level_text
from support.waiting import wait_for
from upgrade.release import DOWNGRADES, RELEASES, environment_of, level_of
from upgrade.rolling.history import Stored, prepare, violations

_PATIENCE_S = 90.0
_WRITES = ("produced", "appended", "counted", "locked")
_READS = ("consumed", "subscribed", "copied", "accepted")


class Program:
    """A process of ``load.py``."""

    def __init__(self, directory, name, commit, servers):
        self.name = name
        self.seen = defaultdict(list)
        self._output, self._errors = directory / f"{name}.jsonl", directory / f"{name}.log"
        self._read_bytes = 0
        with self._output.open("wb") as output, self._errors.open("wb") as errors:
            self._process = subprocess.Popen(
                [sys.executable, Path(__file__).with_name("load.py"), name, *servers],
                stdin=subprocess.PIPE,
                stdout=output,
                stderr=errors,
                env=environment_without_settings() | environment_of(commit),
            )

    def __enter__(self):
        return self

    def __exit__(self, *error):
        with self._process:
            self._process.kill()

    def count(self, kind):
        assert not self._process.poll(), f"{self.name} failed: {self._errors.read_text()}"
        with self._output.open("rb") as output:
            output.seek(self._read_bytes)
            for line in output:
                if not line.endswith(b"\n"):
                    break  # its rest may arrive now, and would look like a line
                self._read_bytes += len(line)
                found, *values = json.loads(line)
                self.seen[found].append(values)
        return len(self.seen[kind])

    def wait_for(self, kind, count):
        wait_for(f"{self.name}: {count} {kind}", lambda: self.count(kind) >= count, _PATIENCE_S)

    def stop_writing(self):
        self._process.stdin.write(b"\n")
        self._process.stdin.flush()
        self.wait_for("writers_ended", 1)

    def finish(self):
        self._process.communicate(timeout=_PATIENCE_S)
        self.count("failed")


class Rollout:
    def __init__(self, client, programs):
        self._client = client
        self._programs = programs

    def wait_for_progress(self):
        """Each feature works for the clients of both releases."""
        counts = [
            (each, kind, each.count(kind)) for each in self._programs for kind in _WRITES + _READS
        ]
        for program, kind, count in counts:
            program.wait_for(kind, count + 2)

    def stop(self, node, *, kill=False):
        wait_for(f"can-stop {node.name}", lambda: self._can_stop(node), _PATIENCE_S)
        if kill:
            node.kill()
            return
        assert node.terminate(_PATIENCE_S) == 0, node.last_output(20)

    def start(self, node, release):
        """None: this release."""
        node.start(environment_of(RELEASES.get(release)))
        node.wait_serving(_PATIENCE_S)
        version = version_of(release)
        wait_for(f"{node.name} runs {version}", lambda: self._runs(node, version), _PATIENCE_S)
        self.wait_for_progress()

    def _can_stop(self, node):
        with suppress(Unavailable):
            return self._client.can_stop(node.name).can_stop

    def _runs(self, node, version):
        node.check_running()
        nodes = self._client.cluster_status().nodes
        return (node.name, version) in [(each.name, each.version) for each in nodes]


def version_of(release):
    return f"{level_text(release)}.0" if release else __version__


def roll(nodes, client, programs, earlier):
    rollout = Rollout(client, programs)
    rollout.wait_for_progress()
    for release in (None, earlier, None):
        for node in nodes:
            # A release also has to take over what the other one left in a crash.
            rollout.stop(node, kill=node is nodes[1])
            rollout.start(node, release)
    assert client.cluster_status().feature_level == level_of(level_text(earlier))
    assert client.raise_feature_level() == "0.6"
    rollout.wait_for_progress()


def drain(client, programs):
    """Stop the programs when their readers have everything, and return what is stored."""
    for program in programs:
        program.stop_writing()

    def has_caught_up():
        stored = Stored.read(client)
        records = sum(map(len, stored.records))
        return (
            sum(map(len, stored.copies)) >= records
            and min(stored.mirror, len(stored.counts)) >= stored.counter
            and all(each.count("consumed") >= records for each in programs)
            and all(each.count("subscribed") >= len(stored.events) for each in programs)
            and len({job for each in programs for job, _ in each.seen["received"]}) >= records
        )

    with suppress(AssertionError):  # the checks name what is missing
        wait_for("the readers", has_caught_up, _PATIENCE_S)
    for program in programs:
        program.finish()
    return Stored.read(client)


def history_of_upgrade(directory, earlier):
    cluster = LocalCluster(directory)
    with ExitStack() as stack:
        stack.callback(cluster.stop)
        for node in cluster.nodes:
            node.start(environment_of(RELEASES[earlier]))
        wait_all_serving(cluster.nodes, _PATIENCE_S)
        client = stack.enter_context(Client(*cluster.servers))
        prepare(client)
        programs = [
            stack.enter_context(Program(directory, name, commit, cluster.servers))
            for name, commit in (("old", RELEASES[earlier]), ("new", None))
        ]
        roll(cluster.nodes, client, programs, earlier)
        stored = drain(client, programs)
        assert client.offsets("records.workers.dead-letters")[0].end == 0
    return stored, {each.name: each.seen for each in programs}


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("earlier", DOWNGRADES, ids=level_text)
def test_nothing_is_lost_doubled_or_reordered(tmp_path, earlier):
    stored, programs = history_of_upgrade(tmp_path, earlier)
    assert programs["old"]["release"] == [[version_of(earlier)]]
    assert programs["new"]["release"] == [[__version__]]
    assert [*violations(stored, programs)] == []
    # The checks notice each kind of damage in this very history.
    for damage in _DAMAGES:
        damaged, seen = deepcopy((stored, programs))
        damage(damaged, seen["old"])
        assert [*violations(damaged, seen)]


_DAMAGES = (
    lambda stored, seen: stored.records[0].pop(),
    lambda stored, seen: stored.copies[0].append(stored.copies[0][-1]),
    lambda stored, seen: stored.events.reverse(),
    lambda stored, seen: stored.counts.pop(),
    lambda stored, seen: seen["consumed"].pop(0),
    lambda stored, seen: seen["append_refused"].append([stored.events[0]]),
    lambda stored, seen: seen["locked"].append([1, 2**63]),
    lambda stored, seen: seen["received"].append([seen["accepted"][0][0], 101]),
)
