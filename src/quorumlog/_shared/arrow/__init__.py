"""Converts batches of records to Apache Arrow, for ``to_arrow``. Needs ``quorumlog[arrow]``."""

from quorumlog.errors import ConfigError

try:
    import numpy  # noqa: F401  # only to report that it is missing
    import pyarrow  # noqa: F401  # the same
except ImportError as error:
    raise ConfigError(
        "Arrow needs the packages pyarrow and numpy: run `pip install 'quorumlog[arrow]'`"
    ) from error
