"""Counts calls of Python functions. Unlike a time, the count does not depend on the machine."""

import gc
import sys
from collections import Counter
from contextlib import contextmanager


@contextmanager
def counted_calls():
    """Yield a Counter of the functions that this thread enters in the block, by their names."""
    calls = Counter()

    def count(frame, event, _):
        if event == "call":
            calls[frame.f_code.co_qualname] += 1

    gc.collect()  # the garbage of earlier tests has callbacks
    before = sys.getprofile()
    sys.setprofile(count)
    try:
        yield calls
    finally:
        sys.setprofile(before)
