"""Finds the damaged places of a replica's log, and fills them with copies of their batches."""
