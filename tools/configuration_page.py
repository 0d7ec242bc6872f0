"""Writes docs/reference/configuration.md from the settings of a node: `make pages`."""

import ast
import inspect
import re
from collections.abc import Iterator
from dataclasses import fields
from pathlib import Path
from typing import Any

from quorumlog.cli.serve import serve
from quorumlog.server.node import config

PAGE = Path(__file__).parents[1] / "docs" / "reference" / "configuration.md"

INTRODUCTION = """# Configuration

Settings of a node, for `quorumlog serve` and `NodeConfig`. A flag takes precedence over the
environment, the environment over the configuration file (`--config FILE` or `QUORUMLOG_CONFIG`),
and the file over the default.

- In the **file**, which is TOML, a setting has the name below: `listen = "10.0.0.1:7400"`.
- In the **environment** it is `QUORUMLOG_` and the name in capitals: `QUORUMLOG_LISTEN`. The values
  of a list are separated by commas.
- As a **flag** it has hyphens: `--listen`. Settings without a flag are marked with an asterisk.

Settings are read when the node starts. An unknown setting in the file, or an invalid value, makes
the node exit with code 2.

`QUORUMLOG_NO_EXTENSIONS=1` is only a variable. It turns the
[compiled loops](../design/compiled-loops.md) off in a node or a program, and in the nodes that it
starts. During `pip install`, it skips their build.

| setting | default | meaning |
|---|---|---|
"""


def descriptions() -> Iterator[tuple[str, str]]:
    """Of each setting its name and the string below it in the source."""
    (cls,) = ast.parse(inspect.getsource(config.NodeConfig)).body
    assert isinstance(cls, ast.ClassDef)
    for setting, below in zip(cls.body, cls.body[1:], strict=False):
        if isinstance(setting, ast.AnnAssign) and isinstance(below, ast.Expr):
            assert isinstance(setting.target, ast.Name)
            text = " ".join(ast.literal_eval(below.value).split())
            text = re.sub(r"docs/(\w+/([\w-]+)\.md)", r"[\2](../\1)", text)
            yield setting.target.id, text.replace("``", "`")


def shown(default: Any) -> str:
    return "" if default in ("", (), None) else f"`{default}`"


def page() -> str:
    defaults = {field.name: field.default for field in fields(config.NodeConfig)}
    flags = {parameter.name for parameter in serve.params}
    rows = [
        f"| `{name}`{'' if name in flags else ' *'} | {shown(defaults[name])} | {text} |"
        for name, text in descriptions()
    ]
    return INTRODUCTION + "\n".join(rows) + "\n"


if __name__ == "__main__":
    PAGE.write_text(page(), "utf-8")
