"""Reads what the product has printed, as an operator would: what to do, and what is lost.

It knows no problem and no remedy. It knows commands in backticks, and the words for a few plain
acts.
"""

import re
import shlex
from collections.abc import Iterator, Mapping
from enum import Enum
from typing import Final, NamedTuple


class Act(Enum):
    """What an operator can do without a command from the product, with the words for it."""

    RESTART = r"\b[Rr]estart (the node|it|quorumlog)\b"
    EMPTY = r"\bwith an empty (data )?directory|\b[Rr]eplace (the node|it) with a new one"
    STORE_EMPTY_OBJECT = r"such as (\S+)\. .*\bstore an empty object with this name"
    JOIN_ANEW = r"`mkdir (\S+) && mv (\S+)/\* \1`, start the node with `--join (\S+)`"
    REMOVE_FILES = r"\brun `rm (?:-r )?(?:-- )?(\S+)`"
    GIVE_UP = r"\bstop (\S+) permanently"
    RESTORE = r"\b[Rr]estore [\w ]*\bbackup"


class Command(NamedTuple):
    """The ``arguments`` of ``quorumlog``. ``needs_stop``: the text says to stop the node first."""

    arguments: tuple[str, ...]
    needs_stop: bool = False

    def __str__(self) -> str:
        return f"`quorumlog {shlex.join(self.arguments)}`"


class Loss(NamedTuple):
    """The offsets from ``start`` to before ``end``. None: all further ones."""

    topic: str
    partition: int
    start: int = 0
    end: int | None = None


_COMMAND: Final = re.compile(r"(?<!\bof )(?<!\bthat )(?<!\bwhich )`quorumlog ([^`]+)`")
"""After these words, a command is only mentioned, as in "the output of"."""
_STOP: Final = re.compile(
    r"\b[Ss]top (the|this|that|a surviving) (node|process|one)\b|\b[Ss]top (it|all programs)\b"
)
_AGAIN: Final = re.compile(
    r"\b(?:[Rr]un (?:the command|it) (?:again )?with|nevertheless, use) (--[\w-]+)"
)

_LOSES: Final = re.compile(r"\b(lost|loses?|give up|gives up)\b")
_SPAN: Final = re.compile(r"\[(\d+), (\d+|\?)\)")
_FROM: Final = re.compile(r"\b(?:from offset|offsets from) (\d+)")
_BEFORE: Final = re.compile(r"\b(?:records|offsets) before (?:offset )?(\d+)")
_NOT_THERE: Final = re.compile(r"\blost: .*\brecords .*that had not reached this node")
_ALL: Final = re.compile(r"\ball (of|its|records|the records)\b")


def steps_in(text: str, printed_by: Command | None = None) -> list[Command | Act]:
    """Return all that ``text`` advises, in its order."""
    found: dict[int, Command | Act] = {}
    for match in _COMMAND.finditer(text):
        line = text[: match.start()].rpartition("\n")[2]
        found[match.start()] = Command(tuple(shlex.split(match[1])), asks_to_stop(line))
    if printed_by is not None and (match := _AGAIN.search(text)):
        found[match.start()] = printed_by._replace(arguments=(*printed_by.arguments, match[1]))
    for act in Act:
        if match := re.search(act.value, text):
            found[match.start()] = act
    return [found[position] for position in sorted(found)]


def asks_to_stop(text: str) -> bool:
    return bool(_STOP.search(text))


def loses_what_the_node_lacks(text: str) -> bool:
    return bool(_NOT_THERE.search(text))


def losses_in(text: str, partitions: Mapping[str, tuple[str, int]]) -> Iterator[Loss]:
    """Yield the records that ``text`` names as lost: a partition, and which of its offsets.

    ``partitions`` has the topic and the number for each word that means a partition. An indented
    line is about the partition of the line before, unless it names another one.
    """
    subjects: list[tuple[str, int]] = []
    for line in text.splitlines():
        named = [it for word, it in partitions.items() if re.search(rf"{re.escape(word)}\b", line)]
        if named or not line.startswith(" "):
            subjects = named
        if not _LOSES.search(line):
            continue
        line = re.sub(r"(?<=\d),(?=\d{3})", "", line)
        spans = [
            (int(start), None if end == "?" else int(end)) for start, end in _SPAN.findall(line)
        ]
        spans += [(int(start), None) for start in _FROM.findall(line)]
        spans += [(0, int(end)) for end in _BEFORE.findall(line)]
        if not spans and _ALL.search(line):
            spans = [(0, None)]
        yield from (Loss(*subject, *span) for subject in subjects for span in spans)
