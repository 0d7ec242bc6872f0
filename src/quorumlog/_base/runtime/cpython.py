"""The two things for which the library needs private parts of CPython, because no API has them."""

import sys
from _thread import get_ident
from contextlib import suppress
from functools import cache
from importlib import import_module


@cache
def is_subinterpreter() -> bool:
    """Whether this is not the main interpreter of the process, as under mod_wsgi.

    There, uvloop and threads that outlast the interpreter abort the process. Without the private
    functions, this still recognizes mod_wsgi.
    """
    is_main = getattr(sys.modules["_thread"], "_is_main_interpreter", None)  # since Python 3.12
    if is_main is not None:
        return not is_main()
    try:
        interpreters = import_module("_xxsubinterpreters")
    except ImportError:
        return bool(getattr(sys.modules.get("mod_wsgi"), "application_group", ""))
    return bool(interpreters.get_current() != interpreters.get_main())


def forget_unfinished_imports() -> None:
    """In the child of a fork, drop the imports that other threads of the parent had begun.

    Clients import their parts at the first use, in any thread. If another thread forks meanwhile,
    Python would let the child wait forever for that import. Waiting for it before the fork could
    deadlock with other fork hooks, and importing everything at once would slow every start.

    If CPython changes its import locks, this does nothing.
    """
    with suppress(AttributeError, TypeError):
        locks = sys.modules["_frozen_importlib"]._module_locks
        owners = {name: getattr(lock(), "owner", None) for name, lock in list(locks.items())}
        # The threads that were importing a module of ours. All their unfinished imports go.
        gone = {owner for name, owner in owners.items() if name.startswith("quorumlog.")}
        for name, owner in owners.items():
            if owner in gone - {None, get_ident()}:
                del locks[name]
                spec = getattr(sys.modules.get(name), "__spec__", None)
                if getattr(spec, "_initializing", False):
                    del sys.modules[name]
