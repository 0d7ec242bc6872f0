"""The descriptor pool for gRPC's server reflection."""

from typing import Any, Final

from google.protobuf import descriptor_pool


class ReflectedSymbols:
    """The default pool, which also finds methods by name. ``grpcurl describe`` needs this."""

    def __init__(self) -> None:
        self._pool: Final = descriptor_pool.Default()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._pool, name)

    def FindFileContainingSymbol(self, symbol: str) -> Any:
        """Return the descriptor of the file that defines ``symbol``. Raises KeyError if there is
        none."""
        try:
            return self._pool.FindFileContainingSymbol(symbol)
        except KeyError:
            service, _, method = symbol.rpartition(".")
            found = self._pool.FindServiceByName(service)
            if method not in found.methods_by_name:
                raise
            return found.file
