"""Identifies callers, checks their permissions and writes the audit log, for every protocol."""
