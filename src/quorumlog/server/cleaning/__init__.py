"""Decides which records of the partitions are deleted or compacted."""
