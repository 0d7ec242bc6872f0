"""Reads the bytecode, closures and globals of functions, for the fingerprint of an aggregate.

This file is frozen: released aggregates without ``version=`` rely on a change of their code to
discard their snapshots. Add no patterns. Any change of the parts discards all stored snapshots.
"""

from collections.abc import Callable, Iterator
from contextlib import suppress
from types import CodeType, FunctionType, ModuleType

from quorumlog._released.dynamic_code import dynamic_steps

IsOwn = Callable[[str], bool]
"""Says whether the module with this name belongs to the program."""


def code_parts(code: CodeType) -> tuple[object, ...]:
    names = " ".join(code.co_names), " ".join(code.co_varnames)
    return code.co_code, code.co_exceptiontable, *names, *code.co_consts


def function_parts(function: FunctionType, is_own: IsOwn) -> Iterator[object]:
    """The code of ``function``, and the values that it captures or names."""
    is_of_program = _is_of_program(function, is_own)
    for cell in function.__closure__ or ():
        with suppress(ValueError):  # the variable has no value yet
            # A decorator of a library holds the function of the program.
            if is_of_program or type(cell.cell_contents) is FunctionType:
                yield cell.cell_contents
    if not is_of_program:
        return
    yield function.__code__
    # The code has only the names of the globals that it uses. For `module.NAME`, it has both
    # names apart, so each name is also looked up in the own modules that the code mentions.
    names = sorted(_names_in(function.__code__))
    scopes = [function.__globals__]
    for scope in scopes:
        for value in (scope[name] for name in names if name in scope):
            if type(value) is not ModuleType:
                yield value
            elif is_own(value.__name__) and id(vars(value)) not in map(id, scopes):
                scopes.append(vars(value))


def blind_spots(function: FunctionType, is_own: IsOwn) -> Iterator[str]:
    """Describe the steps of ``function`` that :func:`function_parts` cannot follow."""
    if _is_of_program(function, is_own):
        yield from dynamic_steps(function.__code__, function.__globals__, is_own)


def _is_of_program(function: FunctionType, is_own: IsOwn) -> bool:
    return is_own(function.__globals__.get("__name__", ""))


def _names_in(code: CodeType) -> set[str]:
    """Return the names of globals and attributes in ``code`` and in its nested functions."""
    names = set(code.co_names)
    for constant in code.co_consts:
        if type(constant) is CodeType:
            names |= _names_in(constant)
    return names
