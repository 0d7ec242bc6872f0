"""Types for public annotations that are too slow to import at the start, or are optional.

``typing.get_type_hints`` cannot resolve a name that is imported under ``if TYPE_CHECKING``. It can
resolve ``"lazy.Tls"``, and only then is that class imported. ``lazy.pyi`` lists the names, for type
checkers and for this module. Use them only in annotations: the import contracts do not see them.

From Python 3.15 on, a dataclass looks up the name with which the annotation of a field begins. So
put it in parentheses there.
"""

from functools import cache
from importlib import import_module
from types import GenericAlias
from typing import Any


@cache
def __getattr__(name: str) -> Any:
    # Tools probe every module for special names.
    if name.startswith("_") or name not in _origins():
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    module, name_in_module = _origins()[name]
    try:
        return getattr(import_module(module), name_in_module)
    except ImportError:
        if module.startswith("quorumlog."):
            raise
    # An optional library is missing, so no value has this type, as none has this class.
    return type(name, (), {"__class_getitem__": classmethod(GenericAlias)})


@cache
def _origins() -> dict[str, tuple[str, str]]:
    """For each name, its module and its name there."""
    import ast
    from importlib.resources import files

    stub = files("quorumlog._base") / "lazy.pyi"
    source = stub.read_text("utf-8") if stub.is_file() else ""  # a frozen program omits it
    return {
        alias.asname or alias.name: (statement.module, alias.name)
        for statement in ast.parse(source).body
        if isinstance(statement, ast.ImportFrom) and statement.module
        for alias in statement.names
    }
