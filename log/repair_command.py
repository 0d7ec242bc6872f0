"""The command that repairs a directory, as advice that can be pasted into a shell."""

from typing import TYPE_CHECKING, Final

from quorumlog._base.quoting import shell_words

if TYPE_CHECKING:
    from quorumlog.log.segments.key_ring import KeyRing

LAST_RESORT: Final = "--last-resort"


def repair_command(directory: str, keys: "KeyRing | None", *flags: str) -> str:
    """The command in backticks. It names the file of ``keys``, if they came from one."""
    words = ("quorumlog", "log", "repair", directory, *key_flags(keys), *flags)
    return f"`{shell_words(words)}`"


def key_flags(keys: "KeyRing | None") -> tuple[str, ...]:
    return () if keys is None or not keys.path else ("--keys", keys.path)
