"""`python -m twins.leaks` prints what the compiled loops leak.

It needs a process without other threads. The same inputs run several times. Caches fill in the
first rounds, so only a number that changes in the same direction in every later round is a leak.
"""

import gc
import sys
import tracemalloc
from array import array
from itertools import pairwise
from random import Random
from types import CodeType, ModuleType

from twins.cases import CASES
from twins.inputs import inputs_of

_MUTATIONS = 60
_WARMING_ROUNDS = 1
_ROUNDS = 3
_DEPTH = 3
_IMMORTAL = 1 << 30
"""Since Python 3.12, some objects have such a count, and its changes mean nothing."""
_SINGLETONS = (None, True, False, b"", "", (), *range(-5, 257), *(bytes([n]) for n in range(256)))


def leaks_of(case):
    """Describe each leak, and each object that loses references."""
    module, inputs = case.compiled(), list(inputs_of(case, Random(3), _MUTATIONS))
    namespaces = map(vars, (module, case.plain(), sys.modules[f"twins.{case.subject}"]))
    constants = [value for namespace in namespaces for value in namespace.values()]
    watched = _reachable([*inputs, *_SINGLETONS, *constants])
    names = ["allocated blocks", "allocated bytes"]
    names += [f"references to {_name_of(each)}" for each in watched]
    # In arrays that exist beforehand, the measurements neither take memory nor refer to numbers.
    rounds = [array("q", bytes(8 * len(names))) for _ in range(_WARMING_ROUNDS + _ROUNDS)]
    tracemalloc.start()
    for counts in rounds:
        for data in inputs:
            case.outcome(module, data)
        _measure(watched, counts)
    tracemalloc.stop()
    found = []
    for name, *counts in zip(names, *rounds[_WARMING_ROUNDS - 1 :], strict=True):
        changes = [after - before for before, after in pairwise(counts)]
        if min(changes) > 0 or max(changes) < 0:
            found.append(f"{case.subject}.{case.name}: {name} change by {changes}")
    return found


def _measure(watched, counts):
    # The interpreter's cache of attributes refers to their names, and to None.
    (getattr(sys, "_clear_internal_caches", None) or sys._clear_type_cache)()
    gc.collect()
    counts[0] = sys.getallocatedblocks()
    counts[1] = tracemalloc.get_traced_memory()[0]
    for index, each in enumerate(watched, 2):
        counts[index] = sys.getrefcount(each)


def _reachable(roots):
    """The arguments and constants of the loops are among these objects."""
    found = {}
    for _ in range(_DEPTH):
        new = {id(each): each for each in roots if id(each) not in found}
        found |= new
        inner = [each for each in new.values() if not isinstance(each, ModuleType | CodeType)]
        roots = gc.get_referents(*inner)
    return [each for each in found.values() if sys.getrefcount(each) < _IMMORTAL]


def _name_of(value):
    is_simple = value is None or isinstance(value, int | str | bytes | type)
    return repr(value)[:60] if is_simple else f"an object of {type(value)}"


if __name__ == "__main__":
    gc.freeze()
    for each_case in CASES:
        for leak in leaks_of(each_case):
            print(leak)
