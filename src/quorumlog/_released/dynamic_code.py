"""Tells whether a function chooses code at run time, where a fingerprint cannot follow it."""

import dis
import sys
from collections.abc import Callable, Iterator, Mapping
from types import CodeType, ModuleType
from typing import Any, Final

_BUILT_INS: Final = frozenset(("globals", "eval", "exec", "__import__"))
_LOOKUPS: Final = frozenset(("import_module", "import_string", "__subclasses__", "__globals__"))


def dynamic_steps(
    code: CodeType, variables: Mapping[str, Any], is_own: Callable[[str], bool]
) -> Iterator[str]:
    """Describe each such step of ``code``, whose globals are ``variables``. ``is_own`` says whether
    a module belongs to the program."""
    steps = [each for each in dis.get_instructions(code) if each.opname != "EXTENDED_ARG"]
    loaded: Any = None  # by the previous step: a global, or an attribute of a module
    for number, step in enumerate(steps):
        module = loaded if type(loaded) is ModuleType else None
        name, loaded = step.argval, None
        is_global = step.opname in ("LOAD_GLOBAL", "LOAD_NAME")
        is_attribute = step.opname in ("LOAD_ATTR", "LOAD_METHOD")
        if module is not None and is_attribute and name in vars(module):
            loaded = vars(module)[name]
        elif module is not None and is_own(module.__name__):
            yield f"uses the module {module.__name__} as a value"
        if is_global:
            loaded = variables.get(name)
        if is_global or is_attribute:
            if name in _LOOKUPS or loaded is sys.modules or (is_global and name in _BUILT_INS):
                yield f"uses {name}"
        elif step.opname == "IMPORT_NAME":
            level, package = steps[number - 2].argval, name.partition(".")[0]
            if level or not (package == "quorumlog" or package in sys.stdlib_module_names):
                yield f"imports {name or 'a module'}"
    for constant in code.co_consts:
        if type(constant) is CodeType:
            yield from dynamic_steps(constant, variables, is_own)
