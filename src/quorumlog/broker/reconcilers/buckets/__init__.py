"""Keeps the objects in the bucket as the settings of topics and the metadata require."""
