"""Writes the test data of a release, with the code of that release.

    git worktree add ../release cda8b605
    cp tests/upgrade/*.py ../release/tests/upgrade
    PYTHONPATH=$PWD/../release/src:$PWD/../release:$PWD/../release/tests \\
        python -P -m upgrade.make_data tests/upgrade/data-0.8.tar.xz

So the examples and ``tests/support`` are those of the release too, because the present ones need
the present package.

The tests ``test_released_*.py`` open the archive with the present code.
Existing archives are never written again. A new release gets another one.
"""

import asyncio
import io
import shutil
import socket
import sys
import tarfile
import tempfile
from pathlib import Path

import quorumlog
from quorumlog import AsyncClient, Node, NodeConfig, Replicated, ReplicatedConfig


class Ledger:
    """The state machine of the commands in the archive."""

    def __init__(self) -> None:
        self.lines: list[str] = []

    def apply(self, command: quorumlog.Command) -> bytes:
        self.lines.append(command.body.decode())
        return str(len(self.lines)).encode()

    def snapshot(self) -> bytes:
        return "\n".join(self.lines).encode()

    def restore(self, snapshot: bytes) -> None:
        self.lines = snapshot.decode().split("\n") if snapshot else []


def write_embedded_log(directory: Path) -> None:
    with quorumlog.open(directory, segment_bytes=64 * 1024) as log:
        for number in range(400):
            log.append(b"%d" % number + b"." * 500, key=b"key-%d" % (number % 7))
        log.append_batch([b"one", b"two"])
        log.append(b"with headers", headers={"trace": b"1"})
        log.delete_before(200)


async def write_node(directory: Path, killed: Path) -> None:
    config = NodeConfig(
        data_dir=str(directory),
        listen="127.0.0.1:0",
        gossip="127.0.0.1:0",
        retention_interval_ms=100,
    )
    async with Node(config) as node:
        async with AsyncClient(node.address) as client:
            await client.create_topic("orders", partitions=2, retention_ms=10 * 365 * 86_400_000)
            await client.create_topic("trimmed", segment_bytes=64 * 1024)
            await client.create_topic("deleted")
            async with client.producer("orders") as producer:
                for number in range(300):
                    await producer.send(b"%d" % number, key=b"key-%d" % (number % 7))
            async with client.producer("trimmed") as producer:
                for number in range(300):
                    await producer.send(b"%d" % number + b"." * 1000)
            await client.delete_before("trimmed", 0, 250)
            await client.fence("orders", 0, 41)
            await client.commit_checkpoint("orders", "billing", {0: 17, 1: 23})
            await client.delete_topic("deleted")
        # The copy is like a disk after a power cut: all acknowledged records are synced.
        shutil.copytree(directory, killed, ignore=shutil.ignore_patterns("*.lock"))


async def write_replicated(directory: Path) -> None:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{probe.getsockname()[1]}"
    config = ReplicatedConfig(snapshot_bytes=64 * 1024)
    async with Replicated(
        Ledger(), node="a", peers={"a": address}, data_dir=str(directory), config=config
    ) as group:
        for number in range(300):
            await group.propose(b"line %d" % number + b"." * 500)


def archive(root: Path, target: Path) -> None:
    """Write the files in ``root`` to ``target``, sorted, and without owners and times.

    So two archives differ only in what the release chooses randomly.
    """
    with tarfile.open(target, "w:xz") as tar:
        for path in sorted(root.rglob("*")):
            if path.is_file() and path.suffix not in (".lock", ".reserve"):
                entry = tarfile.TarInfo(str(path.relative_to(root)))
                data = path.read_bytes()
                entry.size = len(data)
                tar.addfile(entry, io.BytesIO(data))


async def main(target: Path) -> None:
    release = tuple(map(int, quorumlog.__version__.split(".")[:2]))
    with tempfile.TemporaryDirectory() as directory:
        root = Path(directory)
        await asyncio.to_thread(write_embedded_log, root / "embedded")
        await write_node(root / "node", root / "killed")
        await write_replicated(root / "replicated")
        if release >= (0, 2):
            from upgrade.make_layers import write_layers

            await asyncio.to_thread(write_layers, root / "layers")
        if release >= (0, 3):
            from upgrade.make_storage import write_storage

            await asyncio.to_thread(write_storage, root / "storage")
        if release >= (0, 4):
            from upgrade.make_kafka import write_kafka

            await asyncio.to_thread(write_kafka, root / "kafka")
        if release >= (0, 5):
            from upgrade.make_recovery import write_recovery

            await asyncio.to_thread(write_recovery, root / "recovery")
        if release >= (0, 6):
            from upgrade.make_losses import write_losses

            await asyncio.to_thread(write_losses, root / "losses")
        if release >= (0, 7):
            from upgrade.make_groups import write_groups
            from upgrade.make_indexes import write_indexes

            await asyncio.to_thread(write_indexes, root / "indexes")
            await asyncio.to_thread(write_groups, root / "groups")
        if release >= (0, 8):
            from upgrade.make_marks import write_marks
            from upgrade.make_tags import write_tags

            await asyncio.to_thread(write_tags, root / "tags")
            await asyncio.to_thread(write_marks, root / "marks")
        archive(root, target)


if __name__ == "__main__":
    print(f"written by quorumlog {quorumlog.__version__} from {quorumlog.__file__}")
    asyncio.run(main(Path(sys.argv[1])))
