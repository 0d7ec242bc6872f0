"""Finds the node for a request, and repeats the request after a failure."""
