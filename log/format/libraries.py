"""The methods of compression, and their optional libraries, which are imported on first use."""

import sys
from functools import cache
from types import ModuleType
from typing import Final

from quorumlog._base.runtime.interpreter import is_installed
from quorumlog.errors import CodecUnavailable
from quorumlog.types import COMPRESSION_METHODS

UNCOMPRESSED: Final = 0
GZIP: Final = 1
SNAPPY: Final = 2
LZ4: Final = 3
ZSTD: Final = 4
"""The methods, by their numbers in the attributes of a Kafka batch."""

NAMES: Final = COMPRESSION_METHODS
"""The name of each method, as in the setting ``compression`` of a topic."""

METHOD_MASK: Final = 0x07
"""The bits with the method, in those attributes and in the codecs of release 0.4."""

ZSTD_MODULE: Final = "compression.zstd" if sys.version_info >= (3, 14) else "backports.zstd"

_was_installed: Final = cache(is_installed)


def is_available(method: int) -> bool:
    """Whether this process has a library for ``method``."""
    if method in (UNCOMPRESSED, GZIP):
        return True
    return has_cramjam() or (method == ZSTD and has_library(ZSTD_MODULE))


def has_library(module: str) -> bool:
    """Whether ``module`` can be imported. Each batch may ask, so the disk is searched once."""
    if module in sys.modules:
        return sys.modules[module] is not None
    return _was_installed(module)


def has_cramjam() -> bool:
    """Whether cramjam is installed, and can limit its output. Other packages install older versions
    that cannot, also where nobody has asked for the extra ``kafka``."""
    if not has_library("cramjam"):
        return False
    try:
        import cramjam
    except ImportError:
        return False
    return hasattr(cramjam, "OutputLimitExceededError")


def cramjam_library(method_name: str) -> ModuleType:
    """Return the module for snappy, lz4 and zstd. Raises CodecUnavailable."""
    if not has_cramjam():
        raise CodecUnavailable(
            f"the library for {method_name} is not installed, or is too old: "
            "run `pip install 'quorumlog[kafka]'`"
        )
    return sys.modules["cramjam"]


def zstd_library() -> ModuleType:
    """Return the module for zstd, which Python has from 3.14 on. Raises CodecUnavailable."""
    try:
        if sys.version_info >= (3, 14):
            from compression import zstd
        else:
            from backports import zstd
    except ImportError as error:
        raise CodecUnavailable(
            "the zstd library is not installed: run `pip install 'quorumlog[zstd]'`"
        ) from error
    return zstd
