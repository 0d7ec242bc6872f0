"""The type of all fuzz targets, and what their checks share."""

import os
import tempfile
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cache

from quorumlog.errors import QuorumlogError


class WrongResult(Exception):
    """A decoder returned a wrong value."""


def unchanged(data: bytes) -> bytes:
    """Return ``data``. This is the repair of formats without checksums."""
    return data


@dataclass(frozen=True, slots=True)
class Target:
    """A decoder, and a check that must succeed for any input.

    Attributes:
        name: identifies the target, and is the name of its corpus directory.
        check: decodes an input, and raises WrongResult if the result is wrong. Any exception
            that is not in ``errors`` is a bug of the decoder.
        errors: the errors that the decoder documents.
        seeds: returns valid inputs, which the real encoders create.
        repair: corrects the checksums of an input, so that mutations reach the code behind them.
    """

    name: str
    check: Callable[[bytes], None]
    errors: tuple[type[QuorumlogError], ...]
    seeds: Callable[[], Sequence[bytes]]
    repair: Callable[[bytes], bytes] = unchanged

    def run(self, data: bytes) -> int:
        """Check ``data`` unchanged and repaired. Returns how many of the two were decoded."""
        decoded = 0
        variants = [data]
        repaired = self.repair(data)
        if repaired != data:
            variants.append(repaired)
        for variant in variants:
            try:
                self.check(variant)
                decoded += 1
            except self.errors:
                continue
        return decoded


def file_with(data: bytes) -> str:
    """Return the path of a file with ``data`` that only this user may read, until the next call."""
    descriptor = _unnamed_file()
    os.ftruncate(descriptor, 0)
    os.pwrite(descriptor, data, 0)
    return f"/proc/self/fd/{descriptor}"


@cache
def _unnamed_file() -> int:
    descriptor, path = tempfile.mkstemp()
    os.unlink(path)
    return descriptor


def expect(condition: bool, rule: str) -> None:
    """Raise WrongResult unless ``condition`` is true. ``rule`` describes it."""
    if not condition:
        raise WrongResult(rule)
