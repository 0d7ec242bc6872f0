"""``quorumlog debug``."""
