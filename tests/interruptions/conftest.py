"""What all sweeps have to allow."""

import gc
import warnings

import pytest


@pytest.fixture(autouse=True)
def collected_descriptors():
    """No code can prevent an exception between opening a socket or a file and storing it. The
    garbage collector closes that one, and must do so before the next test."""
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "unclosed (<socket|file)", ResourceWarning)
        yield
        gc.collect()
