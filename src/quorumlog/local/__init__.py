"""``quorumlog.connect``, and the node without a network behind ``memory:`` and ``file:``."""
