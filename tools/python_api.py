"""The docstrings of the public Python API as Markdown, for the site of the documentation."""

import inspect
import re
from collections.abc import Iterator
from importlib import import_module
from typing import Any

PACKAGES = ("", ".coordination", ".eventstore", ".outbox", ".projections", ".testing", ".tracing")

HIDDEN = {"NodeConfig"}
"""Names that have a page of their own."""

SECTION = re.compile(r"(Args|Attributes|Raises|Returns|Yields)\b.*:")


def markdown(docstring: str) -> str:
    """Make lists of the sections of a docstring, and Markdown of its reStructuredText."""
    text = re.sub(r":\w+:`~(?:\w+\.)*(\w+)`", r"`\1`", docstring)
    text = re.sub(r":\w+:(`[\w.]+`)", r"\1", text).replace("``", "`").replace("::\n", ":\n")
    lines: list[str] = []
    in_section = False
    for line in text.splitlines():
        if SECTION.fullmatch(line):
            in_section = True
            lines += [f"**{line.replace('Args', 'Arguments')}**", ""]
        elif in_section and re.match(r" {4}\S", line):
            name, colon, rest = line.strip().partition(": ")
            lines.append(
                f"- `{name}`: {rest}" if colon and "`" not in name else f"- {line.strip()}"
            )
        elif in_section and line.startswith("    "):
            lines.append(f"    {line.strip()}")
        else:
            in_section = in_section and not line
            lines.append(line)
    return "\n".join(lines)


def signature(function: Any) -> str:
    """Names and defaults only: the docstring says what they are."""
    whole = inspect.signature(function)
    parameters = [
        each.replace(annotation=inspect.Parameter.empty)
        for name, each in whole.parameters.items()
        if name != "self"
    ]
    return str(whole.replace(parameters=parameters, return_annotation=inspect.Signature.empty))


def methods(title: str, kind: type) -> Iterator[str]:
    for name, member in inspect.getmembers(kind):
        docstring = inspect.getdoc(member)
        if name.startswith("_") or not docstring:
            continue
        heading = f"#### {title}.{name}\n\n"
        if isinstance(member, property):
            yield f"{heading}{markdown(docstring)}\n"
        elif inspect.isfunction(member):
            yield f"{heading}`{name}{signature(member)}`\n\n{markdown(docstring)}\n"


def exported() -> dict[str, Any]:
    """All public names, with their package if that is not ``quorumlog``."""
    return {
        f"{package}.{name}".lstrip("."): getattr(module, name)
        for package in PACKAGES
        for module in [import_module(f"quorumlog{package}")]
        for name in module.__all__
    }


def reference() -> str:
    """A section for each name, with its methods."""
    parts = ["## Details\n"]
    # A class with several names gets the first one, which is that with Async.
    names: dict[Any, str] = {}
    for name, value in exported().items():
        if (isinstance(value, type) or inspect.isfunction(value)) and name not in HIDDEN:
            names.setdefault(value, name)
    values = {name: value for value, name in names.items()}
    for name, value in sorted(values.items(), key=lambda item: item[0].lower()):
        if isinstance(value, type) and issubclass(value, BaseException):
            continue
        call = f"`{name}{signature(value)}`\n\n" if inspect.isfunction(value) else ""
        parts.append(f"### {name}\n\n{call}{markdown(inspect.getdoc(value) or '')}\n")
        if isinstance(value, type):
            parts += methods(name, value)
    return "\n".join(parts)
