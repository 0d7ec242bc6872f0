"""The examples of a page: its fenced blocks, with what the page says about running them.

Comments above a block, which do not show on the page, change how it runs::

    <!-- not run: REASON -->
    <!-- before: COMMAND -->      run COMMAND first
    <!-- file: PATH -->           it is appended to this file, which later examples use
    <!-- until SIGTERM -->        the program ends when it gets this signal
    <!-- with pytest -->          it is a file of tests
    <!-- until its output -->     the command is stopped when it has printed the lines shown

In the output of a command, ``…`` replaces any part of a line.
"""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).parents[2]

PAGES: Final = [
    ROOT / "README.md",
    ROOT / "CONTRIBUTING.md",
    *sorted((ROOT / "docs").rglob("*.md")),
]

STATIC: Final = {"", "haproxy", "ini", "json", "nginx", "properties", "text", "toml", "yaml"}
"""Languages of blocks that are no programs."""

_BLOCK: Final = re.compile(
    r"(?P<comments>(?:^<!-- [^\n]* -->\n+)*)"
    r"^```(?P<language>\w*)\n(?P<content>.*?)^```$"
    r"(?:\n+```text\n(?P<output>.*?)^```$)?",
    re.MULTILINE | re.DOTALL,
)


@dataclass(frozen=True)
class Example:
    """A program, or commands of a shell."""

    page: Path
    line: int
    language: str
    content: str
    output: str | None
    """What it prints, where the page shows that in a block of text below."""
    comments: tuple[str, ...]

    @property
    def is_run(self) -> bool:
        return not any(comment.startswith("not run: ") for comment in self.comments)

    @property
    def file(self) -> str | None:
        paths = (each.removeprefix("file: ") for each in self.comments if each.startswith("file: "))
        return next(paths, None)

    @property
    def preparation(self) -> list[str]:
        commands = (comment.partition("before: ")[2] for comment in self.comments)
        return [command for command in commands if command]

    @property
    def commands(self) -> Iterator[tuple[str, str]]:
        """Each command with the output that is shown for it. Only consoles show output."""
        if self.language == "console":
            for step in re.split(r"^\$ ", self.content, flags=re.MULTILINE)[1:]:
                command, _, output = step.partition("\n")
                yield command, output
        else:
            yield from ((line, "") for line in self.content.splitlines())


def examples(page: Path) -> list[Example]:
    text = page.read_text("utf-8")
    return [
        Example(
            page=page,
            line=text.count("\n", 0, match.start("content")),
            language=match["language"],
            content=match["content"],
            output=match["output"],
            comments=tuple(re.findall(r"<!-- (.*) -->", match["comments"])),
        )
        for match in _BLOCK.finditer(text)
        if match["language"] not in STATIC
    ]


def is_shown(printed: str, shown: str | None) -> bool:
    """Whether a command has printed what its page shows, if that shows anything."""
    if not shown:
        return True
    pattern = ".*".join(map(re.escape, shown.split("…")))
    return re.fullmatch(pattern, printed) is not None
