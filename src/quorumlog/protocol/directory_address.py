"""What an address that begins with ``file:`` says, after ``local/addresses.py`` has parsed it."""

from typing import Final, Literal, NamedTuple

SCHEME: Final = "file:"

Mode = Literal["ro", "rw", "rwc"]
"""As in SQLite: read only; read and write data that must exist; also create the data."""


class DirectoryAddress(NamedTuple):
    """A data directory, and the way in which a client uses it.

    Attributes:
        path: absolute, without symbolic links.
        exclusive: the node runs in the process of the client, and serves no other process.
    """

    path: str
    mode: Mode = "rwc"
    exclusive: bool = False

    def __str__(self) -> str:
        """Return an address that ``connect`` parses to this value in any working directory."""
        options = []
        if self.mode != "rwc":
            options.append(f"mode={self.mode}")
        if self.exclusive:
            options.append("exclusive=1")
        query = "?" + "&".join(options) if options else ""
        return spelling_of(self.path) + query


def spelling_of(path: str) -> str:
    """Return the address of the absolute ``path``, in which no character has another meaning."""
    if path == path.rstrip() and not any(character in path for character in "?#%"):
        return SCHEME + path
    from urllib.parse import quote

    return f"{SCHEME}//{quote(path, errors='surrogateescape')}"
