"""What happens to an event store on real files, as steps that a test takes in any order.

The store is open before and after each step. A seed fixes the steps and the events, but not how far
the background work has come.
"""

import json
import os
import shutil
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from random import Random

import quorumlog
from examples.local_cluster import LocalCluster, Place, free_address
from quorumlog._base.runtime.system import SystemDisk
from quorumlog.log.inspection.dump import DumpedBatch, dump
from quorumlog.log.inspection.verify import verify
from quorumlog.log.segments.key_ring import KeyRing
from quorumlog.protocol.shared_directory import NODE_LOCK_NAME, is_served
from support import store_program
from support.command_line import succeed
from support.concurrent_reads import concurrent_reads
from support.scanned_stores import DAY_MS, TOPIC, WAIT_S, ScannedStore, opened
from support.waiting import wait_for
from upgrade.release import RELEASE_0_6, RELEASE_0_7, RELEASE_0_8, environment_of

_PROGRAM = (sys.executable, store_program.__file__)
_GROUP = "groups/1"
"""The replica of the topic. The snapshots of aggregates get a later one."""


class Life:
    STEPS = (
        *("follow", "restart", "crash", "damage", "damage_in_use", "outdate", "scavenge", "trim"),
        *("change_in_use", "verify"),
    )
    CHANGES = ("_truncate_most", "_delete_busy", "_trim_most", "scavenge", "_damage_files")
    """What happens during reads."""

    def __init__(self, root, seed, *, compresses=False, encrypts=False):
        self.root, self.rng = root, Random(seed)
        self.data, self.journal = root / "data", root / "journal"
        self.keys = str(root / "keys.toml") if encrypts else None
        self.settings = {"compression": "zstd" if compresses else None, "keys": self.keys}
        self._open = ExitStack()
        self._earlier_files = []
        self._may_have_wrong_files = False
        if self.keys:
            succeed([], "log", "new-key", self.keys)
        self.prepare()

    def __enter__(self):
        return self

    def __exit__(self, *error):
        self.close()

    def open(self, address=None):
        opening = opened(address or self.address, **self.settings)
        store, self.owner = self._open.enter_context(opening)
        self.scanned = ScannedStore(store, self.owner, self.journal, self.rng)

    def close(self):
        self._open.close()

    @contextmanager
    def closed(self):
        self.close()
        self._verify_index()
        self._earlier_files.append({path: path.read_bytes() for path in self.derived_files()})
        yield
        self.open()

    def _verify_index(self):
        """An index that nobody has harmed is never reported."""
        if not self._may_have_wrong_files:
            ring = KeyRing.load(self.keys) if self.keys else None
            reports = verify(SystemDisk(), str(self.data), ring=ring)
            found = [it for log in reports for it in log.findings if "key index" in it.expected]
            assert not found, found

    def _repair_files(self):
        succeed([], "log", "repair", str(self.data), "--yes", *self._key_options())
        self._may_have_wrong_files = False
        self._verify_index()

    def _key_options(self):
        return [f"--keys={self.keys}"] if self.keys else []

    def derived_files(self):
        return sorted(
            path
            for each in ("keys-*.run*", "keys.converted-from", "*.positions")
            for path in self.data.rglob(each)
        )

    def work_elsewhere(self, release=None, *, scavenges=False, last_step=None):
        """Let another process write and check. With ``last_step``, it is killed."""
        arguments = {
            "address": self.address,
            "settings": self.settings,
            "journal": str(self.journal),
            "seed": self.rng.getrandbits(64),
            "scavenges": scavenges,
            "last_step": last_step,
        }
        command = [*_PROGRAM, "work", json.dumps(arguments)]
        done = subprocess.run(command, env=os.environ | environment_of(release), check=False)
        assert done.returncode == (-signal.SIGKILL if last_step else 0)

    def work_with_0_6(self, *, scavenges=False):
        self.work_with(RELEASE_0_6, scavenges=scavenges)

    def work_with(self, release, *, scavenges=False):
        """For a closed store."""
        self.work_elsewhere(release, scavenges=scavenges)

    def downgrade(self):
        with self.closed():
            self.work_with(RELEASE_0_8)

    def begin_with_earlier_releases(self):
        """Release 0.6 leaves an index to convert. Release 0.7 leaves one without labels for tags,
        also when it continues the index of release 0.8."""
        histories = [RELEASE_0_6], [RELEASE_0_6, RELEASE_0_7], [RELEASE_0_8, RELEASE_0_7]
        for release in self.rng.choice(histories):
            self.work_with(release)

    def follow(self):
        self.scanned.follow()

    def restart(self):
        with self.closed():
            pass

    def crash(self):
        with self.closed():
            scavenges = self.scanned.history.is_scavenged
            self.work_elsewhere(scavenges=scavenges, last_step=self.rng.randint(1, 100))
            self._verify_index()
        self.scanned.continue_after_kill()

    def damage(self):
        with self.closed():
            self._damage_files()

    def damage_in_use(self):
        """Other threads read while one of them finds the damage."""
        store, seeds = self.scanned.store, [self.rng.random() for _ in range(3)]
        readers = [ScannedStore(store, self.owner, self.journal, Random(seed)) for seed in seeds]
        self._damage_files()
        with ThreadPoolExecutor(len(readers)) as threads:
            list(threads.map(ScannedStore.check, readers))

    def change_in_use(self):
        """Other threads read while streams lose events in each possible way."""
        rng = self.rng
        with concurrent_reads(self.scanned, self.journal, [rng.random() for _ in range(2)]):
            for change in rng.sample(self.CHANGES, len(self.CHANGES)):
                self.scanned.append(200)
                print(f"  {change}")
                getattr(self, change)()
                self.scanned.append(20)

    def _truncate_most(self):
        self.scanned.truncate("busy", self.scanned.history.next_versions()["busy"] - 3)

    def _delete_busy(self):
        self.scanned.delete("busy")

    def _trim_most(self):
        """A stream that loses all its events begins at version 0 again."""
        self.scanned.trim(self.scanned.history.end - self.rng.choice([1, 20]))

    def verify(self):
        """A repair leaves no wrong index, whatever has happened to its files."""
        with self.closed():
            self._repair_files()

    def repair(self):
        """The only copy of a batch is damaged, and a repair gives up its events."""
        scanned, count = self.scanned, self.rng.choice([1, 20])
        scanned.append(count)
        end = scanned.history.end
        if self.rng.random() < 0.5:
            scanned.append(20)  # so that some streams get a hole
        scanned.check()
        with self.closed():
            _damage_batch(self.log_directory, lambda found: found[end - count])
            self._repair_files()
            scanned.history.note("lost", end - count, end)
            self._earlier_files.clear()  # only verify can tell that these are wrong

    def _damage_files(self):
        self._may_have_wrong_files = True
        rng = Random(self.rng.random())  # the number of files must not change the later steps
        harm, share = rng.choice([_flip, _flip, _zero, _cut, _delete]), rng.choice([0.3, 1])
        for path in self.derived_files():
            if rng.random() < share:
                with suppress(FileNotFoundError), path.open("r+b") as file:
                    harm(file, rng.randrange(path.stat().st_size or 1))

    def outdate(self):
        """Put back derived files of an earlier time, beside the present ones or instead."""
        self.restart()
        self.scanned.write()
        rng = Random(self.rng.random())
        with self.closed():
            self._may_have_wrong_files = True
            if rng.random() < 0.5:
                for path in self.derived_files():
                    path.unlink()
            share = rng.choice([0.5, 1])
            files = rng.choice(self._earlier_files[:-1])
            _put_back({path: files[path] for path in files if rng.random() < share})

    def roll_back(self):
        """Return to a copy, and later get the derived files of the history that was given up."""
        copy = self.root / "copy"
        with self.closed():
            shutil.copytree(self.data, copy)
            journal = self.journal.read_bytes()
        self.scanned.write()
        self.scanned.check()
        with self.closed():
            given_up = self._earlier_files[-1]
            shutil.rmtree(self.data)
            copy.rename(self.data)
            self.journal.write_bytes(journal)
        self.scanned.write(self.rng.choice([0, 8, 16]))
        with self.closed():
            self._may_have_wrong_files = True
            _put_back(given_up)

    def scavenge(self):
        self.scanned.scavenge()

    def trim(self):
        self.scanned.trim()

    def node_settings(self):
        return {"retention_interval_ms": 100, "keys": self.keys or "", "disk_reserve_bytes": 0}


class BareLife(Life):
    STEPS = (*Life.STEPS, "roll_back", "repair")

    def prepare(self):
        self.log_directory = self.data
        self.address = str(self.data)


class DirectoryLife(Life):
    STEPS = (*Life.STEPS, "roll_back", "repair", "share")

    def prepare(self):
        self.log_directory = self.data / _GROUP
        self.address = f"file:{self.data}?exclusive=1"
        self.data.mkdir()
        lines = [f"{name} = {value!r}\n" for name, value in self.node_settings().items()]
        (self.data / "quorumlog.toml").write_text("".join(lines))

    def close(self):
        """A client waits only some seconds for its node, which changes files until it ends."""

        def has_ended():
            is_locked = SystemDisk().is_locked(str(self.data / NODE_LOCK_NAME))
            return not (is_locked or is_served(str(self.data)))

        super().close()
        wait_for("the end of the node", has_ended, WAIT_S)

    def share(self):
        self.close()
        self.open(f"file:{self.data}")


class ClusterLife(Life):
    STEPS = (*Life.STEPS, "upload", "upload", "recover")
    CHANGES = (*Life.CHANGES, "_begin_upload", "_repair_batch")

    def prepare(self):
        self.bucket = self.root / "bucket"
        self.bucket.mkdir()
        settings = {**self.node_settings(), "object_storage": self.bucket}
        environment = {f"QUORUMLOG_{name.upper()}": str(value) for name, value in settings.items()}
        launcher = (*_PROGRAM, "serve")
        places = [Place(free_address(), free_address(), launcher=launcher) for _ in range(3)]
        self.cluster = LocalCluster(self.data, environment=environment, places=places)

    @property
    def address(self):
        return f"quorumlog://{','.join(self.cluster.servers)}"

    def open(self):
        self._start_nodes()
        super().open()

    def work_with(self, release, *, scavenges=False):
        self._start_nodes(release)
        super().work_with(release, scavenges=scavenges)
        self.close()

    def _start_nodes(self, release=None):
        self._open.callback(self.cluster.stop)
        for node in self.cluster.nodes:
            node.start(environment_of(release))
        for node in self.cluster.nodes:
            node.wait_serving(WAIT_S)

    def leader(self):
        def find():
            leader = self.owner.describe_topic(TOPIC).partitions[0].leader
            names = [node.name for node in self.owner.cluster_status().nodes if node.id == leader]
            return next((node for node in self.cluster.nodes if node.name in names), None)

        return wait_for("a leader", find, WAIT_S)

    def crash(self):
        """The index of a follower takes over."""
        leader = self.leader()
        self.scanned.append(150)
        leader.kill()
        if len(self.cluster.nodes) > 1:
            self.scanned.write()
        leader.start()
        leader.wait_serving(WAIT_S)

    def change_in_use(self):
        super().change_in_use()
        self._end_upload()

    def _repair_batch(self):
        """The leader gets a damaged batch from another replica."""
        if len(self.cluster.nodes) > 1:
            rng = Random(self.rng.random())
            _damage_batch(self.leader().data / _GROUP, lambda found: rng.choice([*found.values()]))
            succeed(self.cluster.servers, "cluster", "scrub", TOPIC)

    def upload(self):
        self._begin_upload()
        self.scanned.check()
        self._end_upload()

    def _begin_upload(self):
        before = set(self.bucket.glob("*/*/*/*-*"))
        self.scanned.append(300)
        self.owner.alter_topic(TOPIC, config={"local_retention_ms": 100})
        wait_for("an upload", lambda: set(self.bucket.glob("*/*/*/*-*")) - before, WAIT_S)

    def _end_upload(self):
        self.owner.alter_topic(TOPIC, config={"local_retention_ms": DAY_MS})

    def recover(self):
        """One node continues alone, a billion positions later."""
        if len(self.cluster.nodes) == 1:
            return
        survivor = self.rng.choice(self.cluster.nodes)
        self.scanned.append()
        replica = survivor.data / _GROUP

        def has_all():
            with quorumlog.follow(replica, keys=self.keys) as log:
                return log.end_offset >= self.scanned.history.end

        wait_for("the survivor's copy", has_all, WAIT_S)
        with self.closed():
            options = [f"--data-dir={survivor.data}", f"--object-storage={self.bucket}"]
            succeed([], "cluster", "recover", "--yes", *options, *self._key_options())
            self.cluster.nodes = [survivor]
        self.scanned.append()


LIVES = {"bare": BareLife, "directory": DirectoryLife, "cluster": ClusterLife}


def _damage_batch(directory, choose):
    """``choose`` gets the batches with records, by their first offsets."""
    batches = (it for it in dump(SystemDisk(), str(directory)) if isinstance(it, DumpedBatch))
    found = {
        it.stored.header.base_offset: it
        for it in batches
        if it.stored.header.record_count and it.stored.body
    }
    if found:
        batch = choose(found)
        # A running node may have removed the segment.
        with suppress(FileNotFoundError), open(batch.file, "r+b") as file:
            file.seek(batch.byte_position + len(batch.stored.head))
            file.write(bytes(byte ^ 0xFF for byte in batch.stored.body[:8]))


def _put_back(files):
    for path, content in files.items():
        with suppress(FileNotFoundError):
            path.write_bytes(content)


def _flip(file, at):
    """Several bits, because no read may need a single one."""
    for place in range(at, max(at - 8192, -1), -61):
        for byte in os.pread(file.fileno(), 1, place):
            os.pwrite(file.fileno(), bytes([byte ^ 1 << place % 8]), place)


def _zero(file, at):
    start = at - at % 512
    os.pwrite(file.fileno(), bytes(len(os.pread(file.fileno(), 512, start))), start)


def _cut(file, at):
    file.truncate(at)


def _delete(file, at):
    os.unlink(file.name)
