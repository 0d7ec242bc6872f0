"""The keys of a follower. The writer may add a key while the follower runs."""

from collections.abc import Callable

from quorumlog.log.segments.key_ring import KeyRing


class ReloadingKeyRing(KeyRing):
    """A key ring that is loaded again when an unknown key is requested.

    A key is in the file before the writer encrypts with it. So the follower finds each key that a
    segment names. Any number of threads may use the ring.
    """

    __slots__ = ("_load",)

    def __init__(self, load: Callable[[], KeyRing]) -> None:
        """``load`` returns the present ring. Its errors are raised here and by ``key``."""
        self._load = load
        self._take(load())

    def key(self, name: str) -> bytes | None:
        """The key with this name. If it is unknown, the ring is loaded again.

        Raises:
            ConfigError: the key is unknown, and the ring cannot be loaded.
        """
        key = super().key(name)
        if key is None:
            self._take(self._load())
            key = super().key(name)
        return key

    def _take(self, ring: KeyRing) -> None:
        self._active, self._keys, self._random_bytes = ring._active, ring._keys, ring._random_bytes
        self.path = ring.path
