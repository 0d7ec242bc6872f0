"""What Python lacks on other operating systems, according to typeshed."""

import ast
import sys
from importlib.resources import files
from types import SimpleNamespace

_STUBS = {
    "errno": "errno.pyi",
    "fcntl": "fcntl.pyi",
    "mmap": "mmap.pyi",
    "os": "os/__init__.pyi",
    "resource": "resource.pyi",
    "select": "select.pyi",
    "signal": "signal.pyi",
    "socket": "socket.pyi",
    "time": "time.pyi",
}


def missing_on(platform: str) -> dict[str, list[str]]:
    """Return the names that Linux has and ``platform`` does not, by module."""
    missing = {}
    for module, path in _STUBS.items():
        body = ast.parse((files("mypy") / "typeshed" / "stdlib" / path).read_text("utf-8")).body
        missing[module] = sorted(_names(body, "linux") - _names(body, platform))
    return missing


def _names(body: list[ast.stmt], platform: str) -> set[str]:
    system = SimpleNamespace(platform=platform, version_info=sys.version_info)
    names = set()
    for node in body:
        match node:
            case ast.If():
                is_true = eval(ast.unparse(node.test), {"sys": system})
                names |= _names(node.body if is_true else node.orelse, platform)
            case ast.FunctionDef(name=name) | ast.ClassDef(name=name):
                names.add(name)
            case ast.AnnAssign(target=ast.Name(name)) | ast.Assign(targets=[ast.Name(name)]):
                names.add(name)
            case ast.ImportFrom(names=aliases):
                names |= {alias.asname for alias in aliases if alias.asname}
    return names
