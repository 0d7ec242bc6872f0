"""Calls the compiled loops with arguments that no caller should pass. They may raise anything, but
must not touch foreign memory."""

from contextlib import ExitStack, suppress
from inspect import signature
from itertools import islice
from unittest.mock import patch

_NUMBERS = (-(2**64), -(2**63), -(2**31), -1, 0, 1, 255, 2**31, 2**32, 2**63 - 1, 2**63, 2**64)
_MAX_ITEMS = 1000


def call_wrongly(case, rng, rounds):
    """Repeat the calls of `case` with one wrong argument, and use the objects that they return."""
    plain, recorder = case.plain(), _Recorder(case.compiled())
    for _ in range(10):
        case.run(recorder, case.sample(rng))
    with ExitStack() as stack:
        # A twin is safe anyway, but may count to a huge number.
        for name in case.fallbacks():
            stack.enter_context(patch.object(plain, name, None))
        for _ in range(rounds if recorder.calls else 0):
            function, arguments, named = rng.choice(recorder.calls)
            if rng.random() < 0.8:
                arguments = _wrong(arguments, rng, keep_type=True)
            with suppress(Exception):
                _use(function(*arguments, **named), arguments, rng)


class _Recorder:
    """Stands in for a module, and notes the calls of its functions and classes."""

    def __init__(self, module):
        self.module = module
        self.calls = []

    def __getattr__(self, name):
        function = getattr(self.module, name)
        if not callable(function):
            return function

        def record(*arguments, **named):
            self.calls.append((function, arguments, named))
            return function(*arguments, **named)

        return record


def _use(result, known, rng):
    if not type(result).__module__.startswith("quorumlog.log.format.loops.compiled."):
        _exhaust(result)  # a generator has run nothing yet
        return
    methods = [getattr(result, name) for name in dir(result) if not name.startswith("_")]
    for method in filter(callable, methods):
        with suppress(Exception):
            arguments = [_any(known, rng) for _ in signature(method).parameters]
            _exhaust(method(*arguments))
    _exhaust(result)


def _exhaust(result):
    if hasattr(result, "__next__"):
        list(islice(result, _MAX_ITEMS))


def _wrong(value, rng, keep_type=False):
    """Change `value`, or one thing within it."""
    if not keep_type and rng.random() < 0.25:
        return _any((), rng)
    if isinstance(value, list | tuple) and value:
        items, index = list(value), rng.randrange(len(value))
        if keep_type or rng.random() < 0.7:
            items[index] = _wrong(items[index], rng)
        else:
            items[index:] = rng.choice([[], items])
        return items if isinstance(value, list) else tuple.__new__(type(value), items)
    if isinstance(value, dict) and value:
        return value | {rng.choice([*value, None, b"name", "\ud800"]): _any((), rng)}
    if isinstance(value, bytes | bytearray | memoryview):
        part = bytes(value)[: rng.randint(0, len(value))]
        return rng.choice([part, bytearray(part), memoryview(part)[::-1]])
    if isinstance(value, int):
        return rng.choice([value - 1, value + 1, 2 * value, -value, rng.choice(_NUMBERS)])
    return value if keep_type else _any((), rng)


def _any(known, rng):
    one, other = rng.choice(_NUMBERS), rng.choice(_NUMBERS)
    scalars = (None, one, 0.5, "", "\ud800", object(), int)
    buffers = (b"", b"\xff" * 9, bytearray(3), memoryview(b"abcd")[::2])
    containers = ((), [], {}, [None], [one, other], (one, None), {one: other}, range(3))
    slices = (slice(one, other), slice(0, None), slice(None, None, -1))
    return rng.choice([*scalars, *buffers, *containers, *slices, *known])
