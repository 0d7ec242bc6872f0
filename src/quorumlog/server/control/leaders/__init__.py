"""Decides which replica leads a partition."""
