"""For tests of what a log does with a condition that is older than the store object."""

from dataclasses import replace


def as_loaded_by(store, loaded):
    """A store takes only what it has loaded itself, but gRPC's cursors have no such limit."""
    return replace(loaded, _origin=store._origin)
