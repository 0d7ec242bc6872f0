"""Observes and interrupts the calls that a blocking client makes in the calling thread."""

import gc
import sys
from contextlib import contextmanager
from itertools import count
from traceback import walk_stack


def counted(monkeypatch, kind, name):
    """Return a list that gets the arguments of each call of a method."""
    made, method = [], getattr(kind, name)

    def counting(*arguments):
        made.append(arguments)
        return method(*arguments)

    monkeypatch.setattr(kind, name, counting)
    return made


def once(monkeypatch, kind, name, replacement):
    """Call ``replacement`` instead of the next call of a method."""
    method = getattr(kind, name)

    def replaced(*arguments):
        monkeypatch.setattr(kind, name, method)
        return replacement(*arguments)

    monkeypatch.setattr(kind, name, replaced)


@contextmanager
def interrupted_at(place):
    """Raise KeyboardInterrupt at one of the places where Python runs signal handlers."""
    places = count()
    own_files = __file__, sys._getframe(2).f_code.co_filename  # the file of the `with`

    def profile(frame, event, argument):
        if event not in ("call", "c_return") or frame.f_code.co_filename in own_files:
            return
        # Python ignores the exceptions of finalizers.
        callers = {each.f_code.co_name for each, _ in walk_stack(frame)}
        if not callers & {"__del__", "_remove"} and next(places) == place:
            raise KeyboardInterrupt

    gc.disable()
    sys.setprofile(profile)
    try:
        yield
    finally:
        sys.setprofile(None)
        gc.enable()
