"""Quarantined files: deleted as far as the group confirms them, and used by a recovery."""
