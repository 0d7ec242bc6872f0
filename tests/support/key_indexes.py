"""Looks into the files of a closed key index."""

from contextlib import closing
from pathlib import Path

from quorumlog._base.runtime.system import SystemDisk
from quorumlog.log.key_index.runs.store import RunKeyStore
from quorumlog.log.key_index.store import DamagedIndex

MANY = 1 << 40


def opened(path: Path, keys=None) -> RunKeyStore:
    store = RunKeyStore(SystemDisk(), str(path.parent), str(path))
    store.open(keys)
    return store


def entries_in(path: Path) -> int:
    assert path.exists()
    with closing(opened(path)) as store:
        keys = store.keys(b"", None, MANY)
        return sum(len(store.entries(key, 0, 0, MANY, reverse=False)) for key in keys)


def contents_of(directory: Path, pattern: str = "*") -> dict[Path, bytes]:
    paths = (path for path in directory.rglob(pattern) if path.is_file())
    return {path.relative_to(directory): path.read_bytes() for path in paths}


def discard(index):
    """As another thread does that has found damage."""
    index.note_damage(DamagedIndex("a wrong checksum"), index.discards)
    index.discard_if_damaged()
