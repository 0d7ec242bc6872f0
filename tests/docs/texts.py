"""Everything that the project says to its users, as plain texts.

``…`` replaces each part that a program or a template fills in.
"""

import ast
import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from docs.examples import ROOT

FILLED_IN: Final = "…"

_PATTERNS: Final = (
    "*.md",
    "docs/**/*.md",
    "examples/**/README.md",
    "packages/*/README.md",
    "api/README.md",
    "log/README.md",
    "replication/README.md",
    "src/quorumlog/**/README.md",
    "monitoring/*",
    "deploy/**/*",
    "api/_pb/*.proto",
    "src/quorumlog/server/http/console/static/**/*.js",
    *(f"{each}/**/*.py" for each in ("src", "api", "log", "replication", "discovery")),
    "packages/*/src/**/*.py",
)

_FENCED: Final = re.compile(r"^ *```(\w*)\n(.*?)^ *```$", re.MULTILINE | re.DOTALL)
_SCRIPT_STRING: Final = re.compile(r""""(?:[^"\\\n]|\\.)*"|`(?:[^`\\]|\\.)*`""")
_ARGUMENT_LIST: Final = re.compile(
    r"(?:command|args|test|CMD):? *(\[[^]]*\]|(?:\n *- [^\n]*)+)", re.MULTILINE
)


@dataclass(frozen=True)
class Text:
    """
    Attributes:
        line: where it begins.
        is_shell: each of its lines is a command that a user can run as it is.
    """

    line: int
    content: str
    is_shell: bool = False


def files() -> list[Path]:
    found = {path for pattern in _PATTERNS for path in ROOT.glob(pattern) if path.is_file()}
    # src/quorumlog has links to the packages at the root.
    resolved = {path.resolve() for path in found if "_pb2" not in path.name}
    # The example client in Node.js installs its libraries beside itself.
    return sorted(path for path in resolved if "node_modules" not in path.parts)


def texts_of(name: str, source: str) -> Iterator[Text]:
    """The texts of the file with this name. Comments of programs are left out."""
    if name.endswith(".md"):
        return _of_page(source)
    if name.endswith(".py"):
        return _of_python(ast.parse(source))
    if name.endswith(".js"):
        return _of_script(source)
    return _of_configuration(source)


def _line_at(source: str, position: int) -> int:
    return source.count("\n", 0, position) + 1


def _of_page(source: str) -> Iterator[Text]:
    for block in _FENCED.finditer(source):
        language, content = block.groups()
        first = _line_at(source, block.start(2))
        for line in re.finditer(r"(?:.*\\\n)*.+", content):
            number = first + content.count("\n", 0, line.start())
            text = line[0].replace("\\\n", " ").strip()
            is_shell = language in ("sh", "bash") or text.startswith("$ ")
            yield Text(number, text.removeprefix("$ "), is_shell)
    prose = _FENCED.sub(lambda block: "\n" * block[0].count("\n"), source)
    for number, line in enumerate(prose.splitlines(), start=1):
        preparation = re.fullmatch(r"<!-- before: (.*) -->", line)
        if preparation:
            yield Text(number, preparation[1], is_shell=True)
        else:
            without_targets = re.sub(r"\]\([^)]*\)", "]", line)
            yield Text(number, without_targets.replace("\\|", "|"))


def _of_python(node: ast.AST) -> Iterator[Text]:
    content = _string_of(node)
    if content is not None:
        yield Text(node.lineno, content)
    if isinstance(node, ast.JoinedStr):
        children = [each for each in node.values if isinstance(each, ast.FormattedValue)]
    elif content is not None:
        children = [each for each in _operands(node) if not isinstance(each, ast.Constant)]
    else:
        children = ast.iter_child_nodes(node)
    for child in children:
        yield from _of_python(child)


def _operands(node: ast.AST) -> list[ast.AST]:
    """The terms of a sum. Anything else is its only term."""
    if isinstance(node, ast.BinOp) and isinstance(node.op, ast.Add):
        return _operands(node.left) + _operands(node.right)
    return [node]


def _string_of(node: ast.AST) -> str | None:
    """The text of a literal, an f-string or a sum of them. None for other nodes."""
    if isinstance(node, ast.Constant):
        return node.value if isinstance(node.value, str) else None
    if isinstance(node, ast.JoinedStr):
        parts = [_string_of(each) for each in node.values]
    elif isinstance(node, ast.BinOp) and isinstance(node.op, ast.Add):
        parts = [_string_of(each) for each in _operands(node)]
        if not any(parts):
            return None
    else:
        return None
    return "".join(FILLED_IN if part is None else part for part in parts)


def _of_script(source: str) -> Iterator[Text]:
    filled = re.sub(r"\$\{[^{}\n]*\}", FILLED_IN, source)
    # Line breaks stay, so that the numbers of the lines do.
    joined = re.sub(r'" \+\n *"', "\r", filled)
    for string in _SCRIPT_STRING.finditer(joined):
        line = _line_at(joined, string.start()) + joined.count("\r", 0, string.start())
        yield Text(line, string[0][1:-1].replace("\r", "").replace("\\`", "`"))


def _of_configuration(source: str) -> Iterator[Text]:
    filled = re.sub(r"\{\{.*?\}\}|\$\([A-Z_]+\)", FILLED_IN, source)
    for found in _ARGUMENT_LIST.finditer(filled):
        words = re.findall(r"""[^\s"',\[\]]+""", re.sub(r"\n *- ", " ", found[1]))
        # The image has the command as its entry point.
        if words and words[0] == "serve":
            words.insert(0, "quorumlog")
        yield Text(_line_at(filled, found.start()), " ".join(words), is_shell=True)
    rest = _ARGUMENT_LIST.sub(lambda found: "\n" * found[0].count("\n"), filled)
    for number, line in enumerate(rest.splitlines(), start=1):
        started = re.fullmatch(r"(?:Exec\w+=|RUN | *&& |HEALTHCHECK .* CMD )(.*)", line)
        yield Text(number, started[1], is_shell=True) if started else Text(number, line)
