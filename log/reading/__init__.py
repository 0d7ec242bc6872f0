"""Reads an open log: from memory near its end, and otherwise from its files."""
