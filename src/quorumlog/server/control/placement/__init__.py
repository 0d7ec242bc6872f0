"""Decides which nodes have the replicas of a partition, and moves the replicas there."""
