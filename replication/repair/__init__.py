"""Repairs single batches of a running replica with the copies of its peers."""
