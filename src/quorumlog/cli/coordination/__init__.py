"""``quorumlog kv``, ``lock`` and ``elect``."""
