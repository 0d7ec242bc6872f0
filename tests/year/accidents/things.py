"""The things that an accident can hit, and what it does to them.

A *thing* is a file, an object, or a directory with all that is in it. Nothing here knows the files
of the product: the *kinds* of things come from the names that are really there.
"""

import re
from collections.abc import Iterator, Mapping
from contextlib import closing, suppress
from typing import Final, Protocol

from quorumlog._base.ports import Bucket, Disk

Tree = Mapping[str, bytes | None]
"""The content of files by their relative paths, with ``TOP`` first. A directory has None."""

TOP: Final = "."

MISSING: Final = "missing"
EMPTIED: Final = "emptied"
OLDER: Final = "older"
HARMS: Final = (MISSING, EMPTIED, OLDER)

_VARIES: Final = re.compile(r"(?<![a-z])[0-9a-fTZ+-]*[0-9][0-9a-fTZ+-]*(?![a-z])")
"""A number, an id or a time in a name."""
_METADATA: Final = "0"
"""The number of the metadata's Raft group."""


class Store(Protocol):
    async def read(self) -> Tree: ...

    async def replace(self, path: str, tree: Tree) -> None:
        """Durably replace the thing at ``path`` with ``tree``, which is all at or below it."""


def kinds_in(tree: Tree) -> dict[str, list[str]]:
    """Return the paths of each kind. In a kind, ``N`` stands for a number or an id.

    Among files that differ only in their numbers, such as the segments of a log, the last one is a
    kind of its own, with ``LAST`` in the place of the ``N``.
    """
    kinds: dict[str, list[str]] = {}
    last = {(_parent(path), _pattern(path)): path for path in sorted(tree)}
    for path in sorted(tree):
        kind = _pattern(path)
        if tree[path] is not None and last[_parent(path), kind] == path:
            folder, slash, name = kind.rpartition("/")
            kind = folder + slash + name.replace("N", "LAST")
        kinds.setdefault(kind, []).append(path)
    return kinds


def _pattern(path: str) -> str:
    return "/".join(it if it == _METADATA else _VARIES.sub("N", it) for it in path.split("/"))


def _parent(path: str) -> str:
    return path.rpartition("/")[0]


def part_of(tree: Tree, path: str) -> Tree:
    return {it: tree[it] for it in tree if path in (it, TOP) or it.startswith(f"{path}/")}


def harmed(harm: str, path: str, tree: Tree, earlier: list[Tree]) -> Iterator[Tree]:
    """Yield what ``harm`` can leave of the thing at ``path``, unless that changes nothing."""
    if harm == MISSING:
        results = [{}]
    elif harm == EMPTIED:
        results = [{path: None if tree[path] is None else b""}]
    else:
        results = [part_of(copy, path) for copy in earlier if path in copy]
    present = part_of(tree, path)
    return (each for each in results if each != present)


class Directory:
    """A directory on the disk of a machine. Implements :class:`Store`."""

    def __init__(self, disk: Disk, path: str) -> None:
        self._disk = disk
        self._path = path

    async def read(self) -> Tree:
        return dict(self._walk(TOP))

    async def replace(self, path: str, tree: Tree) -> None:
        """A file is overwritten in place, as `cp` does it, and a directory gets new files."""
        disk, top = self._disk, self._absolute(path)
        if tree.get(path) is None and disk.exists(top):
            if self._names_in(top) is None:
                disk.remove(top)
            else:
                disk.remove_directory(top)
        for each, content in sorted(tree.items()):
            if content is None:
                disk.make_directory(self._absolute(each))
                continue
            with closing(disk.open(self._absolute(each), create=True)) as file:
                file.truncate(0)
                file.write_at(0, [content])
                file.sync()
        for each, content in tree.items():
            if content is None:
                disk.sync_directory(self._absolute(each))
        disk.sync_directory(_parent(top))

    async def sync(self) -> None:
        for path, content in self._walk(TOP):
            with suppress(FileNotFoundError):
                if content is None:
                    self._disk.sync_directory(self._absolute(path))
                    continue
                with closing(self._disk.open(self._absolute(path))) as file:
                    file.sync()

    def _walk(self, path: str) -> Iterator[tuple[str, bytes | None]]:
        # A running node may remove a file at any time.
        with suppress(FileNotFoundError):
            names = self._names_in(self._absolute(path))
            if names is None:
                with closing(self._disk.open_readonly(self._absolute(path))) as file:
                    yield path, file.read_at(0, file.size_bytes())
                return
            yield path, None
            for name in names:
                yield from self._walk(name if path == TOP else f"{path}/{name}")

    def _names_in(self, absolute: str) -> list[str] | None:
        try:
            return self._disk.list_directory(absolute)
        except NotADirectoryError:
            return None

    def _absolute(self, path: str) -> str:
        return self._path if path == TOP else f"{self._path}/{path}"


class Objects:
    """A bucket, in which the objects with a common prefix are a directory. Implements
    :class:`Store`."""

    def __init__(self, bucket: Bucket) -> None:
        self._bucket = bucket

    async def read(self) -> Tree:
        tree: dict[str, bytes | None] = {TOP: None}
        for each in await self._bucket.list(""):
            tree[each.name] = await self._bucket.get(each.name)
            folder = each.name
            while folder := _parent(folder):
                tree[folder] = None
        return tree

    async def replace(self, path: str, tree: Tree) -> None:
        """A folder does not exist without objects. So to empty one is to empty all of these."""
        is_emptied = tree == {path: None}
        for name, content in part_of(await self.read(), path).items():
            if content is not None:
                await (self._bucket.put(name, b"") if is_emptied else self._bucket.delete(name))
        for name, content in tree.items():
            if content is not None:
                await self._bucket.put(name, content)
