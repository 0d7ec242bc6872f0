"""Keeps the nodes of the cluster, their addresses and the voters of the metadata current."""
