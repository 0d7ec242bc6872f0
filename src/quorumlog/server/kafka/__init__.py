"""Serves Kafka's protocol on a node, for Kafka's clients and tools. README.md has the way in."""
